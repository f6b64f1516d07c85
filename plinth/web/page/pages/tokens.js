// API tokens, and the certificate authority that their clients trust.

import { ifSame, path, request } from '../api.js';
import { onlinePools } from '../data.js';
import { dateTime, names } from '../format.js';
import { load, loadList } from '../poll.js';
import { h } from '../ui/dom.js';
import { choicesOf, nameField } from '../ui/fields.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, code, copyable, note, properties, status, whenLoaded } from '../ui/widgets.js';
import { unreachedNote } from './hosts.js';

/** @type {Choice[]} */
const ROLES = [
  { value: 'viewer', label: 'Viewer', detail: 'Reads everything except tokens and the audit log.' },
  { value: 'node', label: 'Node', detail: 'Also releases stale LUNs, for the CSI driver on a Kubernetes node.' },
  { value: 'operator', label: 'Operator', detail: 'Also changes volumes, mappings and snapshots.' },
  { value: 'admin', label: 'Admin', detail: 'Also changes hosts and tokens.' },
];
const LIFETIMES = [
  { value: '', label: 'Never' },
  ...[1, 7, 30, 90, 365].map((days) => ({ value: String(days), label: days === 1 ? 'In a day' : `In ${days} days` })),
];

const newToken = () =>
  openForm({
    title: 'New API token',
    action: 'Create',
    fields: () => [
      nameField(),
      { name: 'role', label: 'Role', type: 'radios', value: 'operator', choices: ROLES },
      {
        name: 'pool',
        label: 'Pool',
        type: 'select',
        choices: [{ value: '', label: 'All pools' }, ...choicesOf(onlinePools().map(({ name }) => name))],
      },
      {
        name: 'prefix',
        label: 'Name prefix',
        placeholder: 'none',
        hint: 'Limits the token to the volumes and hosts with this prefix: web covers web and web-1, but not webshop.',
      },
      { name: 'days', label: 'Expires', type: 'select', choices: LIFETIMES },
    ],
    async submit(values) {
      const days = values.number('days');
      const expires = days > 0 ? Math.round(Date.now() / 1000) + days * 86400 : undefined;
      const token = { name: values.text('name'), role: values.text('role'), prefix: values.text('prefix') || undefined, expires };
      const target = values.text('pool') ? path`tokens?pool=${values.text('pool')}` : 'tokens';

      /** @type {Api.AccessChange & {secret: string}} */
      const reply = await request('POST', target, { ...token, fail_if_exists: true });
      return () => ({
        title: `Token ${token.name}`,
        body: [unreachedNote(reply), note('warn', 'Store the token now. It is not shown again.'), copyable('Token', reply.secret)],
      });
    },
  });

/** @param {Api.Token[]} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'token',
    rows,
    nameOf: ({ name, pools, cluster_wide }) => (cluster_wide ? name : `${name} of ${names(pools)}`),
    warning: 'Programs that use a deleted token lose their access immediately. So do the tokens that it has created.',
    remove: (token) => request('DELETE', ifSame(path`tokens/${token.name}`, token)),
  });

/** @param {Api.Token} token */
function expiry({ expires }) {
  if (!expires) return 'never';
  return expires * 1000 <= Date.now() ? status('warn', 'expired') : dateTime(expires);
}

/** @param {Api.Token[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'tokens',
    rows,
    keyOf: ({ name, id }) => `${name} ${id}`,
    columns: [
      { title: 'Token', value: ({ name }) => name },
      { title: 'Role', value: ({ role, superuser }) => (superuser ? 'superuser' : role) },
      { title: 'Pools', value: ({ pools, cluster_wide }) => (cluster_wide ? 'all' : names(pools)), secondary: true },
      { title: 'Name prefix', value: ({ prefix }) => prefix, secondary: true },
      { title: 'Expires', value: ({ expires }) => expires ?? Number.MAX_VALUE, cell: expiry },
    ],
    actions: [{ label: 'Delete', many: remove, danger: true }],
    empty: 'No tokens yet.',
  });

function authorityCard() {
  /** @type {Loaded<{fingerprint: string, in_use: boolean}>} */
  const { data } = load('ca', 60000);
  const download = h('a', { href: 'api/v1/ca.crt', download: 'plinth-ca.crt' }, 'Download the certificate');

  return (
    data?.in_use &&
    card({ id: 'authority', title: 'Certificate authority', tools: download }, properties([['SHA-256', code(data.fingerprint)]]))
  );
}

/** @returns {Page} */
export const tokensPage = () => ({
  title: 'API tokens',
  description: 'Proxmox VE, Kubernetes and your scripts use a token to call the REST API.',
  tools: button('New token', newToken, 'primary'),
  body: [card({ id: 'token-list' }, whenLoaded(loadList('tokens'), table)), authorityCard()],
});
