// The form that invites a host into the cluster, and shows its join command.

import { request } from '../api.js';
import { dateTime } from '../format.js';
import { openForm } from '../ui/form.js';
import { copyable, note } from '../ui/widgets.js';

/** @type {Field} */
export const TOKEN_FIELD = {
  name: 'token',
  label: 'Declare a silent node dead after',
  type: 'select',
  choices: [
    { value: '500', label: '0.5 seconds: dedicated hardware' },
    { value: '3000', label: '3 seconds: virtual machines' },
    { value: '10000', label: '10 seconds: heavily loaded nodes' },
  ],
};

/** @type {Choice[]} */
const ROLES = [
  { value: 'node', label: 'Node', detail: 'It can hold a copy of a pool. A reinstalled node keeps its name.' },
  { value: 'witness', label: 'Witness', detail: 'It breaks ties and stores no data. It replaces the current witness.' },
  { value: 'dedicated', label: 'Dedicated witness', detail: 'The nodes also get root on it, so that upgrades and shutdowns include it.' },
];

/** @param {boolean} startsCluster Whether this node has no cluster yet. */
export const inviteHost = (startsCluster) =>
  openForm({
    title: 'Invite a host',
    action: 'Invite',
    fields: () => [
      { name: 'host', label: 'Host name or address', required: true, hint: 'Plinth must be installed on it.' },
      { name: 'role', label: 'Role', type: 'radios', value: 'node', choices: ROLES },
      startsCluster && TOKEN_FIELD,
    ],
    async submit(values) {
      const host = values.text('host');
      const role = values.text('role');
      const body = { host, witness: role !== 'node', dedicated: role === 'dedicated', token_ms: values.number('token') || undefined };

      /** @type {{command: string, expires: number}} */
      const { command, expires } = await request('POST', 'invitations', body);
      return () => ({
        title: `Join ${host}`,
        body: [
          note('warn', `Run this command as root on ${host} before ${dateTime(expires)}. It works once, and is not shown again.`),
          copyable('Command', command),
        ],
      });
    },
  });
