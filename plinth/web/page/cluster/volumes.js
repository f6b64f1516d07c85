// Volume groups and their volumes.

import { loadPools } from '../data.js';
import { bytes, names, percent, plural } from '../format.js';
import { meter, quiet } from '../ui/widgets.js';
import { state } from './explain.js';
import { item, paged, table } from './lists.js';

/** @type {(ratio: number | null, label: string) => Child} */
const part = (ratio, label) => ratio !== null && meter(ratio, label, percent(ratio));

/** @type {PlainColumn<Api.VolumeGroup['volumes'][number]>[]} */
const columns = [
  ['Volume', ({ name }) => name],
  ['Layout', ({ layout }) => layout, 'bare whole'],
  ['Size', ({ size_bytes }) => bytes(size_bytes), 'number'],
  ['Active on', ({ active_on }) => (active_on.length ? names(active_on) : quiet('none'))],
  ['Used', ({ name, full }) => part(full, `Usage of ${name}`)],
  ['Synced', ({ name, copied }) => part(copied, `Sync progress of ${name}`)],
];

/** @param {Api.VolumeGroup} group */
function one(group) {
  const { name, size_bytes, free_bytes, physical_volumes, missing_volumes, machines, clustered } = group;
  const label = missing_volumes ? `${plural(missing_volumes, 'disk')} missing` : group.level === 'ok' ? 'complete' : 'degraded';
  const key = `${name} ${clustered || machines[0]}`;
  const facts = [
    clustered ? `clustered, on ${plural(machines.length, 'node')}` : `on ${names(machines)}`,
    plural(physical_volumes, 'disk'),
    meter(1 - free_bytes / size_bytes, `Usage of ${name}`, `${bytes(free_bytes)} of ${bytes(size_bytes)} free`),
  ];
  /** @param {typeof group.volumes} shown */
  const list = (shown) => table(`Volumes of ${name}`, columns, shown, (volume) => volume.name);
  const volumes =
    group.volumes.length > 0 && paged({ name: `volumes ${key}`, what: `volumes of ${name}`, size: 10, inOrder: true }, group.volumes, list);
  return item({ key, name, state: state(group, name, label), facts }, volumes);
}

/** Leaves out the groups that hold pools. A pool allocates its whole group, which would look full. @param {Api.Overview} overview */
function ownGroups({ volume_groups: groups }) {
  const pools = loadPools().data ?? [];
  return groups.filter((group) => group.level !== 'ok' || !pools.some(({ name }) => name === group.name));
}

/** @type {Section} */
export const volumes = {
  id: 'volumes',
  title: 'Volume groups',
  entries: ownGroups,
  summary: (overview) => plural(ownGroups(overview).flatMap((group) => group.volumes).length, 'volume'),
  draw: (overview) => paged({ name: 'groups', what: 'volume groups', size: 6 }, ownGroups(overview), (shown) => shown.map(one)),
};
