// The hosts that may log in to pools, and their stale LUNs.

import { ifUnchanged, path, request } from '../api.js';
import { acrossPools, loadHosts } from '../data.js';
import { names } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { nameField } from '../ui/fields.js';
import { confirmDeletion, forEachRow, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, copyable, note, quiet, status, whenLoaded } from '../ui/widgets.js';
import { connectCommand } from './host-connect.js';
import { hostTrafficCard } from './host-traffic.js';

/** @typedef {import('../ui/fields.js').Values} Values */

/** The API's limit on the LUNs in one request. */
const RELEASE_LUNS_MAX = 1000;

const TRANSPORTS = {
  iscsi: { title: 'iSCSI', authentication: 'CHAP' },
  nvme: { title: 'NVMe/TCP', authentication: 'DH-HMAC-CHAP' },
};

/** @param {{transport?: Api.Transport}} host */
const termsOf = ({ transport = 'iscsi' }) => TRANSPORTS[transport];

/** The transport of the first name in a form, or else that of the host. @type {(values: Values, host?: Api.Host) => Api.Transport} */
function enteredTransport(values, host) {
  const [first] = values.words('initiators');
  if (!first) return host?.transport ?? 'iscsi';

  return /^nqn\./i.test(first) ? 'nvme' : 'iscsi';
}

/** @type {(host: Api.Host, values: Values) => boolean} */
const switchesTransport = (host, values) => enteredTransport(values, host) !== (host.transport ?? 'iscsi');

/** @param {Api.AccessChange} reply */
export const unreachedNote = ({ unreached = [] }) =>
  unreached.length > 0 && note('warn', `These get the change when they are back: ${unreached.join('; ')}`);

/** Names the pools whose mappings and sessions the list lacks. */
function unreachedText() {
  const unreached = loadHosts().data?.[0]?.unreached ?? [];
  return unreached.length > 0 ? `The volumes and sessions in ${unreached.join('; ')} are unknown.` : '';
}

/** @param {Api.Host} host */
const hostPath = (host) => ifUnchanged(path`hosts/${host.name}`, host);

/** Names the sessions that a change ends. @type {(host: Api.Host, initiators?: string[]) => string} */
function endingSessions({ name, initiators: all }, initiators = all) {
  // Sessions come and go while a dialog is open.
  const current = loadHosts().data?.find((host) => host.name === name);
  const ending = current?.sessions.filter(({ initiator }) => initiators.includes(initiator)) ?? [];
  if (ending.length === 0) return '';

  return `These sessions will end: ${ending.map(({ pool, initiator }) => `${initiator} in pool ${pool}`).join(', ')}.`;
}

/** @type {(host: Api.Host) => () => Child} */
const sessionsNote = (host) => () => endingSessions(host);

/** @type {(transport: Api.Transport, value: boolean, hint?: Child) => Field} */
const chapField = (transport, value, hint) => ({
  name: 'chap',
  label: `Require ${TRANSPORTS[transport].authentication} with a generated secret`,
  type: 'checkbox',
  value,
  hint:
    hint ||
    (transport === 'nvme'
      ? 'Without it, any machine that claims the NQN can connect. The host needs Linux 6.0 or later, built with NVMe authentication.'
      : 'Without CHAP, any machine that claims the initiator name can log in.'),
});

/** @type {(host?: Api.Host, warning?: Child) => Field[]} */
const identityFields = (host, warning) => [
  {
    name: 'initiators',
    label: 'iSCSI names or NQNs',
    required: true,
    value: host?.initiators.join(' '),
    placeholder: 'iqn.… or nqn.…',
    hint:
      warning ||
      'For iSCSI, enter the name in /etc/iscsi/initiatorname.iscsi on Linux. For NVMe/TCP, enter the NQN in /etc/nvme/hostnqn. Separate several of one kind with spaces.',
  },
  {
    name: 'groups',
    label: 'Groups',
    value: host?.groups.join(' '),
    placeholder: 'none',
    hint: 'A host also sees the volumes that are mapped to its groups.',
  },
];

/** Shows a generated secret, and the nodes that the change has not reached. @param {Api.AccessChange} reply */
function resultDialog(reply) {
  const { name, secret } = reply;
  if (!secret && !unreachedNote(reply)) return null;

  return () => ({
    title: `Host ${name}`,
    body: [
      unreachedNote(reply),
      secret && [
        note('warn', 'Store the secret now. It is not shown again.'),
        reply.transport !== 'nvme' && copyable('CHAP user', name),
        copyable(`${termsOf(reply).authentication} secret`, secret),
        connectCommand(name, secret),
      ],
    ],
  });
}

export const newHost = () =>
  openForm({
    title: 'New host',
    action: 'Create',
    fields: (values) => [nameField(), ...identityFields(), chapField(enteredTransport(values), true)],
    async submit(values) {
      /** @type {Api.Host & Api.AccessChange} */
      const host = await request('POST', 'hosts', {
        name: values.text('name'),
        initiators: values.words('initiators'),
        groups: values.words('groups'),
        chap: values.flag('chap'),
      });

      const isSecretLost = host.chap && !host.secret;
      return isSecretLost ? newSecret(host, 'This host already exists, and its secret cannot be shown again.') : resultDialog(host);
    },
  });

/** @type {(host: Api.Host, values: Values) => string[]} */
function removedInitiators(host, values) {
  const kept = values.words('initiators').map((name) => name.toLowerCase());
  return host.initiators.filter((name) => !kept.includes(name));
}

/** @param {Api.Host} host */
const edit = (host) =>
  openForm({
    title: `Edit ${host.name}`,
    action: 'Save',
    fields(values) {
      // There are no values until the user has changed one.
      const removed = values.flag('initiators') ? removedInitiators(host, values) : [];
      const [byName, bySecret] = [removed, !host.chap && values.flag('chap') ? host.initiators : []].map((initiators) => {
        const text = endingSessions(host, initiators);
        return text && status('warn', text);
      });

      const transport = enteredTransport(values, host);
      const replacesSecret = host.chap && values.flag('chap') && switchesTransport(host, values);
      const byTransport = replacesSecret && status('warn', `The host switches to ${TRANSPORTS[transport].title}, and gets a new secret.`);

      return [...identityFields(host, byName), chapField(transport, host.chap, bySecret || byTransport)];
    },
    submit: (values) =>
      request('PATCH', hostPath(host), {
        add_initiators: values.words('initiators').filter((name) => !host.initiators.includes(name.toLowerCase())),
        remove_initiators: removedInitiators(host, values),
        add_groups: values.words('groups').filter((name) => !host.groups.includes(name)),
        remove_groups: host.groups.filter((name) => !values.words('groups').includes(name)),
        // Each transport has its own kind of secret.
        ...((values.flag('chap') !== host.chap || switchesTransport(host, values)) && { chap: values.flag('chap') }),
      }).then(resultDialog),
  });

/** @type {(host: Api.Host, reason?: string) => void} */
const newSecret = (host, reason) =>
  openForm({
    title: `New secret for ${host.name}`,
    action: 'Generate',
    intro: host.chap ? reason : sessionsNote(host),
    warning: host.chap
      ? 'Unless you keep the old secret, the host needs the new one to log in again.'
      : `This host does not use ${termsOf(host).authentication} yet. From now on, it needs the secret to log in. Edit can turn that off again.`,
    fields: (values) => [
      host.chap && {
        name: 'keep',
        label: 'Keep the old secret valid',
        type: 'checkbox',
        hint: [
          'For a rotation without downtime. Drop the old secret once the host uses the new one. ',
          !values.flag('keep') && endingSessions(host),
        ],
      },
    ],
    submit: (values) =>
      request('PATCH', hostPath(host), { chap: true, ...(host.chap && values.flag('keep') && { keep_old_secret: true }) }).then(
        resultDialog,
      ),
  });

/** @param {Api.Host} host */
const dropOldSecret = (host) =>
  openForm({
    title: `Drop the old secret of ${host.name}`,
    action: 'Drop',
    danger: true,
    warning: 'This ends the sessions that have logged in with the old secret.',
    submit: () => request('PATCH', hostPath(host), { drop_old_secret: true }).then(resultDialog),
  });

/** @param {Api.Host} host */
const disconnect = (host) =>
  openForm({
    title: `Disconnect ${host.name}`,
    action: 'Disconnect',
    danger: true,
    warning: 'This ends the sessions of the host. It can log in again if it has the current secret.',
    intro: sessionsNote(host),
    submit: () => request('DELETE', ifUnchanged(path`hosts/${host.name}/sessions`, host)),
  });

/** @param {Api.Host[]} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'host',
    rows,
    nameOf: ({ name }) => name,
    warning: 'Deleting a host ends its sessions.',
    consequences: () =>
      [...rows.map((host) => endingSessions(host)), unreachedText() && `${unreachedText()} Mappings there are deleted too.`]
        .join(' ')
        .trim(),
    remove: (host) => request('DELETE', hostPath(host)),
  });

/** @param {Api.Host} host */
const howToConnect = ({ name, chap, transport }) =>
  openDialog(() => ({
    title: `Connect ${name}`,
    body: [
      unreachedText() && note('warn', `${unreachedText()} The command omits those pools.`),
      chap && note('info', `Replace SECRET with the host's ${termsOf({ transport }).authentication} secret.`),
      connectCommand(name, 'SECRET'),
    ],
  }));

/** @param {Api.Host[]} rows */
const hostTable = (rows) =>
  dataTable({
    noun: 'hosts',
    rows,
    keyOf: ({ name }) => name,
    idOf: ({ id }) => id,
    columns: [
      { title: 'Host', value: ({ name }) => name },
      {
        title: 'State',
        value: ({ connected }) => Number(connected),
        cell: ({ connected }) => (connected ? status('ok', 'connected') : quiet('not connected')),
      },
      { title: 'Transport', value: (host) => termsOf(host).title, secondary: true },
      { title: 'Initiators', value: ({ initiators }) => names(initiators), secondary: true },
      { title: 'Groups', value: ({ groups }) => names(groups), secondary: true },
      {
        title: 'Authentication',
        value: ({ chap }) => Number(chap),
        cell(host) {
          if (host.has_old_secret) return status('warn', 'old secret valid');
          return host.chap ? 'required' : status('warn', 'off');
        },
        secondary: true,
      },
      { title: 'Volumes', value: ({ volumes }) => volumes.length, numeric: true },
    ],
    actions: isAdmin()
      ? [
          { label: 'Edit', one: edit },
          { label: 'How to connect', one: howToConnect },
          { label: 'New secret', one: (host) => newSecret(host) },
          { label: 'Drop old secret', one: dropOldSecret, applies: (host) => Boolean(host.has_old_secret) },
          { label: 'Disconnect', one: disconnect, applies: ({ connected }) => connected },
          { label: 'Delete', many: remove, danger: true },
        ]
      : [],
    empty: 'No hosts yet.',
  });

/** @param {Api.StaleLuns[]} rows */
const release = (rows) =>
  openForm({
    title: 'Release stale LUNs',
    action: 'Release',
    danger: true,
    warning:
      'Other volumes can then get these numbers. If a host still has a device for one, a forgotten mount would overwrite that volume.',
    fields: () => [
      {
        name: 'removed',
        label: `The devices are removed on ${names(rows.map((row) => row.host ?? row.initiator))}`,
        type: 'checkbox',
        required: true,
      },
    ],
    submit: forEachRow(
      rows,
      ({ initiator }) => initiator,
      async ({ pool, initiator, luns, sequence }) => {
        for (let first = 0; first < luns.length; first += RELEASE_LUNS_MAX) {
          await request('POST', path`pools/${pool}/stale-luns/release`, {
            initiator,
            luns: luns.slice(first, first + RELEASE_LUNS_MAX),
            sequence,
          });
        }
      },
    ),
  });

function staleLunsCard() {
  /** @type {Api.StaleLuns[]} */
  const rows = acrossPools((pool) => loadList(path`pools/${pool}/stale-luns`)).data ?? [];

  const table = dataTable({
    noun: 'stale LUNs',
    rows,
    keyOf: ({ pool, initiator }) => `${pool} ${initiator}`,
    columns: [
      { title: 'Host', value: ({ host, initiator }) => host ?? initiator },
      { title: 'Pool', value: ({ pool }) => pool },
      { title: 'LUNs', value: ({ luns }) => luns.join(', ') },
    ],
    actions: [isAdmin() && { label: 'Release', many: release }],
    empty: 'None.',
  });
  return (
    rows.length > 0 &&
    card({ id: 'stale-luns', title: 'Stale LUNs', summary: 'Hosts may still have devices for these unmapped volumes.' }, table)
  );
}

/** @returns {Page} */
export const hostsPage = () => ({
  title: 'Hosts',
  description: 'A host is a client of the pools. It sees only the volumes that are mapped to it.',
  tools: isAdmin() && button('New host', newHost, 'primary'),
  body: [
    card({ id: 'host-list' }, unreachedText() && note('warn', unreachedText()), whenLoaded(loadHosts(), hostTable)),
    hostTrafficCard(),
    staleLunsCard(),
  ],
});
