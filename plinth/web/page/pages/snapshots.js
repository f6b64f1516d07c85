// Snapshots: the list, and taking, restoring, mapping and deleting them.

import { ifSame, ifSameVolumes, path, request } from '../api.js';
import { acrossPools } from '../data.js';
import { bytes, clock, dateTime, day, names } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin, isSuperuser } from '../store.js';
import { h } from '../ui/dom.js';
import { nameField } from '../ui/fields.js';
import { confirmDeletion, forEachRow, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, link, note, tag, whenLoaded } from '../ui/widgets.js';
import { exportImage } from './images.js';
import { VolumePicker, atLeastOne, chosenPool, hostsField, poolField } from './pickers.js';
import { trashWarning } from './trash.js';
import { cloneVolume, nameList, subject, volumePath } from './volume-forms.js';

/** @param {Api.Snapshot} snapshot */
const nameOf = ({ pool, volume, name }) => `${pool}/${volume}@${name}`;

/** @param {{pool: string, volume: string, name: string}} snapshot */
const snapshotPath = ({ pool, volume, name }) => path`pools/${pool}/volumes/${volume}/snapshots/${name}`;

/** @type {(snapshot: Api.Snapshot, host: string) => string} */
const mappingPath = (snapshot, host) => ifSame(snapshotPath(snapshot) + path`/mappings/${host}`, snapshot);

export const timestamp = () => `${day(Date.now())}-${clock(Date.now()).replaceAll(':', '')}`;

/** @type {(pool: string, name: string, volumes: (Api.Revision & {name: string})[]) => Promise<void>} */
async function create(pool, name, volumes) {
  const target = ifSameVolumes(path`pools/${pool}/snapshots`, volumes);
  const { changed } = await request('POST', target, { name, volumes: volumes.map((volume) => volume.name) });
  if (!changed) throw new Error(`snapshot ${name} already exists, so no new snapshot was taken`);
}

/** @param {Api.Volume[]} volumes */
export function takeSnapshots(volumes) {
  const field = nameField(timestamp());
  const pools = [...new Set(volumes.map(({ pool }) => pool))];
  /** @param {string} pool */
  const volumesIn = (pool) => volumes.filter((volume) => volume.pool === pool);

  openForm({
    title: `Snapshot ${subject(volumes)}`,
    action: 'Take snapshot',
    intro: volumes.length > 1 && [nameList(volumes), h('p', {}, 'The volumes of one pool are captured at the same instant.')],
    fields: () => [field],
    submit: forEachRow(pools, String, (pool, values) => create(pool, values.text('name'), volumesIn(pool))),
  });
}

function newSnapshot() {
  const picker = new VolumePicker();
  const name = timestamp();

  openForm({
    title: 'New snapshot',
    action: 'Take snapshot',
    fields: (values) => [nameField(name), poolField(), picker.field(chosenPool(values))],
    submit(values) {
      const pool = values.text('pool');
      return create(pool, values.text('name'), picker.identify(pool, atLeastOne(values, 'volumes', 'volume')));
    },
  });
}

/**
 * Returns the hosts and groups from which the rollback has unmapped the volume.
 * @type {(snapshot: Api.Snapshot, options: {keep_as?: string, restore_size: boolean}) => Promise<string[]>}
 */
async function rollBack(snapshot, options) {
  const target = volumePath({ pool: snapshot.pool, name: snapshot.volume });

  /** @type {Api.Volume} */
  const before = await request('GET', target);
  /** @type {Api.Volume} */
  const after = await request('POST', ifSame(`${target}/rollback`, snapshot), { snapshot: snapshot.name, ...options });

  return before.mappings.map(({ host }) => host).filter((host) => !after.mappings.some((mapping) => mapping.host === host));
}

/** @param {Api.Snapshot} snapshot */
const restore = (snapshot) =>
  openForm({
    title: `Restore ${nameOf(snapshot)}`,
    action: 'Restore',
    danger: true,
    warning: `This rolls ${snapshot.volume} back to ${dateTime(snapshot.created)}. Unmount the volume on every host first, and then log the hosts out or unmap it. A host that has lost its connection without logging out is unmapped.`,
    fields: () => [
      {
        name: 'backup',
        label: 'Keep the current contents as a snapshot',
        type: 'checkbox',
        value: true,
        hint: 'Otherwise, everything written since then is lost.',
      },
      { name: 'size', label: `Also restore its size of ${bytes(snapshot.size_bytes)}`, type: 'checkbox' },
    ],
    async submit(values) {
      const keep_as = values.flag('backup') ? `before-restore-${timestamp()}` : undefined;
      const unmapped = await rollBack(snapshot, { keep_as, restore_size: values.flag('size') });

      return () => ({
        title: `Restored ${nameOf(snapshot)}`,
        body: [
          `${snapshot.volume} now has its contents of ${dateTime(snapshot.created)}.`,
          keep_as && ` Snapshot ${keep_as} has the previous ones.`,
          unmapped.length > 0 &&
            note('warn', `It is no longer mapped to ${names(unmapped)}. Remove the old device there or reboot, and then map it again.`),
        ],
      });
    },
  });

/** @param {Api.Snapshot} snapshot */
const hostsOf = ({ mappings = [] }) => mappings.map(({ host }) => host);

/** @param {Api.Snapshot} snapshot */
const map = (snapshot) =>
  openForm({
    title: `Map ${nameOf(snapshot)}`,
    action: 'Map',
    intro: 'The hosts see the snapshot as a read-only disk, from which they can copy single files.',
    fields: () => [hostsField('Hosts and groups')],
    async submit(values) {
      for (const host of atLeastOne(values, 'hosts', 'host')) await request('PUT', mappingPath(snapshot, host), {});
    },
  });

/** @param {Api.Snapshot} snapshot */
const unmap = (snapshot) =>
  openForm({
    title: `Unmap ${nameOf(snapshot)}`,
    action: 'Unmap',
    danger: true,
    warning: `Access ends immediately for ${names(hostsOf(snapshot))}. Unmount the snapshot there first.`,
    submit: forEachRow(hostsOf(snapshot), String, (host) => request('DELETE', mappingPath(snapshot, host))),
  });

/** @param {Api.Snapshot} snapshot */
const lock = (snapshot) =>
  openForm({
    title: `Lock ${nameOf(snapshot)}`,
    action: 'Lock',
    danger: true,
    intro: snapshot.locked_until && `It is locked until ${dateTime(snapshot.locked_until)}.`,
    warning: 'Until then, the snapshot, its volume and its pool cannot be deleted. A lock can be extended, but never shortened or removed.',
    fields: () => [{ name: 'until', label: 'Locked until', type: 'datetime-local', required: true }],
    submit: (values) =>
      request('PUT', ifSame(`${snapshotPath(snapshot)}/lock`, snapshot), { until: Math.ceil(Date.parse(values.text('until')) / 1000) }),
  });

/** @param {Api.Snapshot[]} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'snapshot',
    rows,
    nameOf,
    warning: `${trashWarning(rows)} Its volume and its clones are not affected.`,
    remove: (snapshot) => request('DELETE', ifSame(snapshotPath(snapshot), snapshot)),
  });

/** @type {(rows: Api.Snapshot[], scope: 'one volume' | 'all') => Child} */
export function snapshotTable(rows, scope) {
  const hasMappings = rows.some((row) => hostsOf(row).length > 0);

  return dataTable({
    noun: 'snapshots',
    rows,
    keyOf: nameOf,
    idOf: ({ id }) => id,
    order: { title: 'Created', descending: true },
    columns: [
      { title: 'Snapshot', value: ({ name }) => name, cell: ({ name, schedule }) => [name, schedule && tag('scheduled')] },
      scope === 'all' && {
        title: 'Volume',
        value: ({ pool, volume }) => `${pool}/${volume}`,
        cell: ({ pool, volume }) => link(`${pool}/${volume}`, 'volumes', pool, volume),
      },
      { title: 'Created', value: ({ created }) => dateTime(created), secondary: scope === 'all' },
      {
        title: 'Unshared data',
        value: (row) => row.exclusive_bytes,
        cell: (row) => bytes(row.exclusive_bytes),
        numeric: true,
        secondary: true,
      },
      rows.some((row) => row.locked_until) && { title: 'Locked until', value: (row) => dateTime(row.locked_until) },
      hasMappings && {
        title: 'Mapped to',
        value: (row) => row.mappings?.map(({ host, lun }) => `${host} (${row.nvme ? 'namespace' : 'LUN'} ${lun})`).join(', '),
        secondary: true,
      },
    ],
    actions: isAdmin()
      ? [
          { label: 'Restore', one: restore },
          { label: 'Clone', one: (row) => cloneVolume({ ...row, name: `${row.volume}@${row.name}` }) },
          { label: 'Map', one: map },
          hasMappings && { label: 'Unmap', one: unmap, applies: (row) => hostsOf(row).length > 0 },
          { label: 'Lock', one: lock },
          isSuperuser() && { label: 'Export', one: ({ pool, volume, name }) => exportImage({ pool, name: volume }, name) },
          { label: 'Delete', many: remove, applies: (row) => !row.locked_until, danger: true },
        ]
      : [],
    empty: 'No snapshots yet.',
  });
}

/** @returns {Page} */
export const snapshotsPage = () => ({
  title: 'Snapshots',
  description: 'A snapshot shares the disks of its pool, so it is not a backup.',
  tools: isAdmin() && button('New snapshot', newSnapshot, 'primary'),
  body: card(
    { id: 'snapshot-list' },
    whenLoaded(
      acrossPools((pool) => loadList(path`pools/${pool}/snapshots`)),
      (rows) => snapshotTable(rows, 'all'),
    ),
  ),
});
