// Shares: file systems that several hosts mount.

import { path, request } from '../api.js';
import { acrossPools } from '../data.js';
import { bytes, exactSize, names, sentence } from '../format.js';
import { load, loadList } from '../poll.js';
import { isAdmin, isSuperuser } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { choicesOf, nameField } from '../ui/fields.js';
import { confirmationField, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, copyable, note, status, whenLoaded } from '../ui/widgets.js';
import { jobDialog } from './jobs.js';
import { poolField } from './pickers.js';
import { timestamp } from './snapshots.js';
import { fullName } from './volume-forms.js';

/** @typedef {import('../ui/fields.js').Values} Values */
/** @typedef {{host: string, reason: string, command: string}} Invitation */

/** Each request asks all of the share's hosts. */
const STATUS_INTERVAL_MS = 10000;

/** @type {Field} */
const HOST_FIELD = { name: 'host', label: 'Host', required: true, hint: 'Plinth must be installed on it.' };
/** @type {Field} */
const MOUNT_FIELD = { name: 'mount', label: 'Mount point', required: true, placeholder: '/srv/data', hint: 'It must be empty or absent.' };

/** @param {Api.Share} share */
const sharePath = ({ pool, name }) => path`pools/${pool}/shares/${name}`;

/** @param {Api.Share} share */
const isChangeable = ({ state, snapshot }) => state === 'ready' && !snapshot;

/** @param {Invitation[]} invitations */
const invitationsView = (invitations) => [
  note('warn', 'Run each command as root on its host, and then submit again. It gives the storage nodes root on that host.'),
  invitations.map(({ host, command }) => copyable(host, command)),
];

/**
 * Opens a form whose job needs new hosts. If the storage cannot reach one, the form stays open, and shows the command to paste there.
 * @type {(form: Omit<Form, 'submit'>, hostsOf: (values: Values) => string[], start: (values: Values) => Promise<Api.Job>) => void}
 */
function openHostForm(form, hostsOf, start) {
  /** @type {Invitation[]} */
  let invitations = [];

  openForm({
    ...form,
    intro: () => invitations.length > 0 && invitationsView(invitations),
    async submit(values) {
      invitations = await request('POST', 'share-invitations', { hosts: hostsOf(values) });
      if (invitations.length > 0) throw new Error(invitations.map(({ host, reason }) => `cannot reach ${host}: ${reason}`).join('\n'));

      return jobDialog(await start(values));
    },
  });
}

/** @type {(pool: string, share: {name: string, size_bytes: number, hosts: string[], mount: string}) => Promise<Api.Job>} */
const create = (pool, { name, size_bytes, hosts, mount }) =>
  request('POST', path`pools/${pool}/shares`, { name, size_bytes, hosts, mount });

const newShare = () =>
  openHostForm(
    {
      title: 'New share',
      action: 'Create',
      fields: () => [
        nameField(),
        poolField(),
        { name: 'size', label: 'Size', required: true, placeholder: '100 GiB' },
        { name: 'hosts', label: 'Hosts', required: true, placeholder: 'web1, web2, web3', hint: 'Plinth must be installed on them.' },
        MOUNT_FIELD,
      ],
    },
    (values) => values.words('hosts'),
    (values) =>
      create(values.text('pool'), {
        name: values.text('name'),
        size_bytes: values.size('size'),
        hosts: values.words('hosts'),
        mount: values.text('mount'),
      }),
  );

/** @type {(share: {pool: string}, snapshot: string, body: {host: string, mount: string}) => Promise<Api.Job>} */
function mountSnapshot({ pool }, snapshot, body) {
  const [share, name] = snapshot.split('@');
  return request('POST', path`pools/${pool}/shares/${share}/snapshots/${name}/mount`, body);
}

/** @param {Api.Share} share */
const resume = (share) =>
  openHostForm(
    { title: `Finish creating ${fullName(share)}`, action: 'Resume' },
    () => share.hosts,
    () => (share.snapshot ? mountSnapshot(share, share.snapshot, { host: share.hosts[0], mount: share.mount }) : create(share.pool, share)),
  );

/** @param {Api.Share} share */
const showStatus = (share) =>
  openDialog(() => {
    /** @type {Loaded<{mounted: string[], problems: string[]}>} */
    const loaded = load(sharePath(share), STATUS_INTERVAL_MS);
    const body = whenLoaded(loaded, ({ mounted, problems }) => [
      h('p', {}, mounted.length > 0 ? `Mounted at ${share.mount} on ${names(mounted)}.` : 'No host reports it as mounted.'),
      problems.map((problem) => note('warn', sentence(problem))),
    ]);

    return { title: `Share ${fullName(share)}`, body };
  });

/** @param {Api.Share} share */
const grow = (share) =>
  openForm({
    title: `Grow ${fullName(share)}`,
    action: 'Grow',
    fields: () => [
      { name: 'size', label: 'Size', required: true, value: exactSize(share.size_bytes), hint: 'It stays mounted. It cannot shrink.' },
    ],
    submit: (values) => request('POST', `${sharePath(share)}/grow`, { size_bytes: values.size('size') }).then(jobDialog),
  });

/** @param {Api.Share} share */
const addHost = (share) =>
  openHostForm(
    { title: `Add a host to ${fullName(share)}`, action: 'Add', fields: () => [HOST_FIELD] },
    (values) => [values.text('host')],
    (values) => request('PUT', sharePath(share) + path`/hosts/${values.text('host')}`, {}),
  );

/** @param {Api.Share} share */
const removeHost = (share) =>
  openForm({
    title: `Remove a host from ${fullName(share)}`,
    action: 'Remove',
    danger: true,
    warning: 'The share is unmounted on that host, and the processes that use it there are killed.',
    fields: () => [{ name: 'host', label: 'Host', type: 'radios', required: true, choices: choicesOf(share.hosts) }],
    submit: (values) => request('DELETE', sharePath(share) + path`/hosts/${values.text('host')}?confirm=true`).then(jobDialog),
  });

/** @param {Api.Share} share */
function takeSnapshot(share) {
  const field = nameField(timestamp());

  openForm({
    title: `Snapshot ${fullName(share)}`,
    action: 'Take snapshot',
    intro: 'Writes pause on all hosts while the snapshot is taken.',
    fields: () => [field],
    submit: (values) => request('PUT', sharePath(share) + path`/snapshots/${values.text('name')}`, {}).then(jobDialog),
  });
}

/** @param {Api.Share} share */
function snapshotField({ pool, name }) {
  /** @type {Loaded<Api.Snapshot[]>} */
  const { data, error } = loadList(path`pools/${pool}/snapshots?volume=${name}`);
  const choices = choicesOf((data ?? []).toSorted((a, b) => b.created - a.created).map((snapshot) => snapshot.name));
  const empty = data ? 'This share has no snapshots.' : (error?.message ?? 'Loading…');

  return { name: 'snapshot', label: 'Snapshot', type: 'radios', required: true, choices, empty };
}

/** @param {Api.Share} share */
const mountForm = (share) =>
  openHostForm(
    {
      title: `Mount a snapshot of ${fullName(share)}`,
      action: 'Mount read-only',
      fields: () => [snapshotField(share), HOST_FIELD, MOUNT_FIELD],
    },
    (values) => [values.text('host')],
    (values) => {
      if (!values.text('snapshot')) throw new Error('select a snapshot');
      return mountSnapshot(share, `${share.name}@${values.text('snapshot')}`, { host: values.text('host'), mount: values.text('mount') });
    },
  );

/** @param {Api.Share} share */
const remove = (share) =>
  openForm({
    title: `Delete share ${fullName(share)}`,
    action: 'Delete',
    danger: true,
    warning: `It is unmounted on ${names(share.hosts)}, and the processes that use it are killed. ${
      share.snapshot ? 'The snapshot remains.' : 'All of its files are lost.'
    }`,
    fields: () =>
      share.snapshot ? [] : [{ name: 'snapshots', label: 'Also delete its snapshots', type: 'checkbox' }, confirmationField(share.name)],
    submit: (values) => request('DELETE', `${sharePath(share)}?confirm=true&snapshots=${values.flag('snapshots')}`).then(jobDialog),
  });

/** @param {Api.Share} share */
const stateView = ({ state }) =>
  state === 'ready' ? status('ok', 'set up') : status('warn', state === 'deleting' ? 'being deleted' : 'unfinished');

/** @param {Api.Share[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'shares',
    rows,
    keyOf: fullName,
    columns: [
      {
        title: 'Share',
        value: fullName,
        cell: (row) => (isAdmin() ? button(fullName(row), () => showStatus(row), 'link') : fullName(row)),
      },
      { title: 'State', value: ({ state }) => state, cell: stateView },
      { title: 'Size', value: (row) => row.size_bytes, cell: (row) => bytes(row.size_bytes), numeric: true },
      { title: 'Mount point', value: ({ mount }) => mount, secondary: true },
      { title: 'Hosts', value: ({ hosts }) => names(hosts), secondary: true },
    ],
    actions: isSuperuser()
      ? [
          { label: 'Resume', one: resume, applies: ({ state }) => state !== 'ready' && state !== 'deleting' },
          { label: 'Grow', one: grow, applies: isChangeable },
          { label: 'Snapshot', one: takeSnapshot, applies: isChangeable },
          { label: 'Mount a snapshot', one: mountForm, applies: isChangeable },
          { label: 'Add a host', one: addHost, applies: isChangeable },
          { label: 'Remove a host', one: removeHost, applies: (row) => isChangeable(row) && row.hosts.length > 1 },
          { label: 'Delete', one: remove, danger: true },
        ]
      : [],
    empty: 'No shares yet.',
  });

/** @type {(pool: string) => Loaded<Api.Share[]>} */
const loadShares = (pool) => loadList(path`pools/${pool}/shares`);

/** @returns {Page} */
export const sharesPage = () => ({
  title: 'Shares',
  description: 'A share is a file system that several hosts mount at the same time.',
  tools: isSuperuser() && button('New share', newShare, 'primary'),
  body: card({ id: 'share-list' }, whenLoaded(acrossPools(loadShares), table)),
});
