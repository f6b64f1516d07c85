// The pools, with their capacity and the forms that change their disks and nodes.

import { planned } from './actions.js';
import { h } from './dom.js';
import { formButton } from './form.js';
import { bytes, percent, plural, sentence } from './format.js';
import { graphs } from './graphs.js';
import { store } from './store.js';
import { code, item, meter, note, status } from './widgets.js';

const LEVELS = { online: 'ok', degraded: 'warn', offline: 'bad' };
const DISK_FIELD = ['disk', 'Empty disk', { required: true, placeholder: '/dev/sdb' }];

const peerFields = (required) => [
  ['peer', 'Peer', { required, hint: 'The host for the second copy. Root must be able to reach it over ssh.' }],
  ['peer-disk', 'Disk of the peer', { hint: 'Only if its path differs.' }],
  ['witness', 'Witness', { hint: 'A third host, which a new cluster needs for automatic failover.' }],
  ['address', 'Floating address', { required, placeholder: '10.0.0.5' }],
];

function preview(title, operation, pool, values) {
  const options = Object.fromEntries(Object.entries(values).filter(([, value]) => value));
  return planned(title, { kind: 'pool', operation, pool, options });
}

function buttons({ name, replicated, shared }) {
  const button = (text, operation, fields) =>
    formButton(text, { title: `${text}: ${name}`, action: 'Preview', fields, submit: (values) => preview(text, operation, name, values) });
  const node = ['node', 'Node', { options: (store.overview?.machines ?? []).filter(({ role }) => role === 'node').map((one) => one.name) }];
  return [
    replicated || shared ? button('Move', 'move', [node]) : button('Add peer', 'add_peer', peerFields(true)),
    replicated && button('Replace disk', 'replace_disk', [node, DISK_FIELD]),
    button('Grow', 'grow'),
    button('Delete', 'delete'),
  ];
}

function pool(view) {
  const { name, state, node, replicated, shared, portals, usage, problems } = view;
  const tile = (label, used, total) =>
    h('div', { key: label }, h('dt', {}, label), h('dd', {}, meter(used / total, `${label} of ${name}`, `${bytes(used)} of ${bytes(total)} (${percent(used / total)})`)));
  const counts = usage ? [plural(usage.volumes, 'volume'), plural(usage.snapshots, 'snapshot')] : [];
  const facts = [node && `on ${node}`, replicated ? 'replicated' : shared ? 'shared disk' : 'not replicated', portals.join(', '), ...counts];
  const tiles = usage && [
    tile('Used space', usage.used_bytes, usage.size_bytes),
    tile('Provisioned space', usage.provisioned_bytes, usage.size_bytes),
    tile('Metadata', usage.metadata_used_bytes, usage.metadata_bytes),
  ];
  const notes = problems.map((problem) => note(LEVELS[state], sentence(problem)));
  const head = { name, state: status(LEVELS[state], state), facts, buttons: store.session.superuser && buttons(view) };
  return item(head, notes, tiles && h('dl', { class: 'tiles' }, tiles));
}

export const newPool = () =>
  store.session.superuser && formButton('New pool', {
    title: `New pool on ${store.session.machine}`,
    action: 'Preview',
    fields: [['name', 'Name', { required: true }], DISK_FIELD, ['shared', 'All nodes share this disk', { type: 'checkbox' }], ...peerFields(false)],
    submit: ({ name, shared, ...values }) => preview('New pool', shared ? 'create_shared' : 'create', name, values),
  });

export const pools = () => [
  store.pools.items.length ? store.pools.items.map(pool) : h('p', { class: 'empty' }, 'No pools.'),
  graphs('pool', true),
  !store.session.superuser && h('p', { class: 'empty' }, 'To add a pool, log in as a superuser, or run ', code('plinth pool create NAME --disk DEV'), ' as root.'),
];
