// Volume groups and their volumes.

import { state } from './explain.js';
import { bytes, percent, plural } from './format.js';
import { paged, table } from './lists.js';
import { item, meter, names, quiet } from './widgets.js';

const part = (ratio, label) => ratio !== null && meter(ratio, label, percent(ratio));

const columns = [
  ['Volume', ({ name }) => name],
  ['Layout', ({ layout }) => layout, 'bare whole'],
  ['Size', ({ size_bytes }) => bytes(size_bytes), 'number'],
  ['Active on', ({ active_on }) => (active_on.length ? names(active_on) : quiet('none'))],
  ['Used', ({ name, full }) => part(full, `Usage of ${name}`)],
  ['Synced', ({ name, copied }) => part(copied, `Sync progress of ${name}`)],
];

function one(group) {
  const { name, size_bytes, free_bytes, physical_volumes, missing_volumes, machines, clustered } = group;
  const label = missing_volumes ? `${plural(missing_volumes, 'disk')} missing` : group.level === 'ok' ? 'complete' : 'degraded';
  const key = `${name} ${clustered || machines[0]}`;
  const facts = [
    clustered ? `clustered, on ${plural(machines.length, 'host')}` : `on ${names(machines)}`,
    plural(physical_volumes, 'disk'),
    meter(1 - free_bytes / size_bytes, `Usage of ${name}`, `${bytes(free_bytes)} of ${bytes(size_bytes)} free`),
  ];
  const list = (shown) => table(`Volumes of ${name}`, columns, shown, (volume) => volume.name);
  const volumes = group.volumes.length > 0 && paged({ name: `volumes ${key}`, what: `volumes of ${name}`, size: 10, inOrder: true }, group.volumes, list);
  return item({ key, name, state: state(group, name, label), facts }, volumes);
}

export const volumes = {
  id: 'volumes',
  title: 'Volume groups',
  entries: (overview) => overview.volume_groups,
  summary: ({ volume_groups: groups }) => plural(groups.flatMap((group) => group.volumes).length, 'volume'),
  draw: ({ volume_groups: groups }) => paged({ name: 'groups', what: 'volume groups', size: 6 }, groups, (shown) => shown.map(one)),
};
