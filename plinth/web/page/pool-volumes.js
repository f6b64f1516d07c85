// The volumes of a pool.

import { request } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { copyable, exactSize, formButton, size, words } from './form.js';
import { bytes, count, plural, sentence } from './format.js';
import { meter, note, quiet, tag } from './widgets.js';

const SYSTEMS = { linux: 'Linux', windows: 'Windows (PowerShell)', esxi: 'ESXi', proxmox: 'Proxmox VE' };
export const NAME_RULE = { required: true, pattern: '[A-Za-z0-9][A-Za-z0-9._\\-]{0,62}', title: 'Up to 63 letters, digits and ._-' };
export const NAME_FIELD = ['name', 'Name', NAME_RULE];
const HOSTS_FIELD = ['hosts', 'Hosts or groups', { hint: 'Separate names with spaces. Without any, no host sees the volume.' }];

const pathOf = ({ pool, name }) => `pools/${pool}/volumes/${name}`;

/** Returns the dialog with a volume's connection steps, if it is mapped. */
async function connection(volume) {
  if (volume.mappings.length === 0) return null;
  const steps = await request('GET', `${pathOf(volume)}/connection`);
  const body = () => steps.map(({ system, commands }) => copyable(SYSTEMS[system] ?? system, commands));
  return () => ({ title: `Connect to ${volume.name}`, wide: true, body: [quiet('Replace the words in capitals, such as SECRET.'), body()] });
}

export const cloneButton = (pool, source) =>
  formButton('Clone', {
    title: `Clone ${source}`,
    fields: [NAME_FIELD, HOSTS_FIELD],
    submit: ({ name, hosts }) => request('POST', `pools/${pool}/volumes`, { name, source, hosts: words(hosts) }).then(connection),
  });

function actions(volume) {
  const { pool, name, mappings, limits, snapshots } = volume;
  const path = pathOf(volume);
  const failed = (error) => () => ({ title: `Connect to ${name}`, body: note('bad', sentence(error.message)) });
  const onclick = () => connection(volume).catch(failed).then(openDialog);
  return [
    mappings.length > 0 && h('button', { key: 'connect', 'aria-label': `Connect to ${name}`, onclick }, 'Connect'),
    mappings.length > 0 && formButton('Unmap', {
      title: `Unmap ${name}`,
      warning: 'The host loses the volume immediately. Unmount it there first.',
      fields: [['host', 'Host or group', { options: mappings.map((mapping) => mapping.host) }]],
      submit: ({ host }) => request('DELETE', `${path}/mappings/${host}`),
    }),
    formButton('Map', {
      title: `Map ${name}`,
      warning: mappings.length > 0 && 'Mount the volume on only one host at a time, unless it has a cluster file system.',
      fields: [['host', 'Host or group', NAME_RULE], ['read_only', 'Read-only', { type: 'checkbox' }]],
      submit: ({ host, read_only }) => request('PUT', `${path}/mappings/${host}`, { read_only }).then(connection),
    }),
    formButton('Edit', {
      title: `Edit ${name}`,
      action: 'Save',
      fields: [
        ['size', 'Size', { required: true, value: exactSize(volume.size_bytes), hint: 'A volume can grow while it is in use. It cannot shrink.' }],
        ['iops', 'IOPS limit', { type: 'number', min: 0, value: limits.iops || '', placeholder: 'none' }],
        ['rate', 'Bandwidth limit per second', { value: exactSize(limits.bytes_per_second), placeholder: 'none' }],
      ],
      submit: (form) => request('PATCH', path, { size_bytes: size(form.size), iops: Number(form.iops), bytes_per_second: size(form.rate) }),
    }),
    formButton('Snapshot', { title: `Snapshot ${name}`, fields: [NAME_FIELD], submit: (form) => takeSnapshots(pool, form.name, [name]) }),
    cloneButton(pool, name),
    formButton('Delete', {
      title: `Delete ${name}`,
      warning: `This destroys all data of ${pool}/${name}.`,
      fields: snapshots > 0 ? [['all', `Also delete its ${plural(snapshots, 'snapshot')}`, { type: 'checkbox', required: true }]] : [],
      submit: ({ all }) => request('DELETE', `${path}?snapshots=${Boolean(all)}`),
    }),
  ];
}

export async function takeSnapshots(pool, name, volumeNames) {
  const { changed } = await request('POST', `pools/${pool}/snapshots`, { name, volumes: volumeNames });
  if (!changed) throw new Error(`snapshot ${name} already exists, so no new snapshot was taken`);
}

const mapped = ({ mappings, connected }) => [
  mappings.map(({ host, read_only }) => (read_only ? `${host} (read-only)` : host)).join(', ') || quiet('none'),
  connected.length > 0 && tag('logged in'),
];

export const volumes = {
  columns: [
    ['Volume', ({ name }) => name],
    ['Size', ({ size_bytes }) => bytes(size_bytes), 'number'],
    ['Allocated', ({ name, used_bytes, size_bytes }) => meter(used_bytes / size_bytes, `Allocation of ${name}`, bytes(used_bytes))],
    ['Snapshots', ({ snapshots }) => count(snapshots), 'number'],
    ['LUN', ({ lun }) => lun, 'number'],
    ['Hosts', mapped],
    ['Actions', actions, 'actions'],
  ],
  create: (pool) =>
    formButton('New volume', {
      title: 'New volume',
      action: 'Create',
      fields: [NAME_FIELD, ['size', 'Size', { required: true, placeholder: '100G' }], HOSTS_FIELD],
      submit: (form) => request('POST', `pools/${pool}/volumes`, { name: form.name, size_bytes: size(form.size), hosts: words(form.hosts) }).then(connection),
    }),
};
