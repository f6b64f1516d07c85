// Disks that nodes import from targets, and their paths.

import { bytes, plural } from '../format.js';
import { h } from '../ui/dom.js';
import { worst } from '../ui/marks.js';
import { fold, quiet } from '../ui/widgets.js';
import { state } from './explain.js';
import { item, paged, table } from './lists.js';

/** @type {Record<string, string>} */
const STATE_LABELS = { ok: 'reachable', warn: 'degraded', bad: 'unreachable' };

/** @type {PlainColumn<Api.ImportedDisk>[]} */
const columns = [
  ['Node', ({ machine }) => machine],
  ['State', (disk) => state(disk, `${disk.device} on ${disk.machine}`, STATE_LABELS[disk.level] ?? disk.level), 'bare'],
  ['Device', ({ device }) => device],
  [
    'Paths',
    ({ paths }) =>
      h(
        'ul',
        {},
        paths.map((path) => h('li', {}, `${path.portal} `, quiet(path.state))),
      ),
  ],
];

/** Groups disks by target and LUN, because each node has its own device name for them. @param {Api.ImportedDisk[]} all */
function units(all) {
  /** @param {Api.ImportedDisk} disk */
  const origin = ({ paths: [path], device }) => (path ? `${path.target}, LUN ${path.lun}` : device);
  return [...Map.groupBy(all, origin)].map(([name, users]) => ({ name, users, level: worst(users) }));
}

/** @param {ReturnType<typeof units>[number]} unit */
function one({ name, users, level }) {
  const reached = `Reachable from ${users.filter((disk) => disk.level !== 'bad').length} of ${plural(users.length, 'node')}`;
  const list = () => table(`Nodes that import ${name}`, columns, users, ({ machine, device }) => `${machine} ${device}`);
  return item({ name, facts: [bytes(users[0].size_bytes)] }, fold(`disk ${name}`, reached, list, level !== 'ok'));
}

/** @type {Section} */
export const disks = {
  id: 'disks',
  title: 'Imported disks',
  entries: (overview) => overview.disks,
  draw: (overview) => paged({ name: 'disks', what: 'disks', size: 8 }, units(overview.disks), (shown) => shown.map(one)),
};
