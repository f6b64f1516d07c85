// Disks that hosts import from targets, and their paths.

import { h } from './dom.js';
import { state } from './explain.js';
import { bytes, plural } from './format.js';
import { grouped, paged, table } from './lists.js';
import { worst } from './marks.js';
import { fold, item, quiet } from './widgets.js';

const STATE_LABELS = { ok: 'reachable', warn: 'degraded', bad: 'unreachable' };

const columns = [
  ['Host', ({ machine }) => machine],
  ['State', (disk) => state(disk, `${disk.device} on ${disk.machine}`, STATE_LABELS[disk.level] ?? disk.level), 'bare'],
  ['Device', ({ device }) => device],
  ['Paths', ({ paths }) => h('ul', {}, paths.map((path) => h('li', {}, `${path.portal} `, quiet(path.state))))],
];

/** Groups disks by target and LUN, because each host has its own device name for them. */
function units(all) {
  const origin = ({ paths: [path], device }) => (path ? `${path.target}, LUN ${path.lun}` : device);
  return [...grouped(all, origin)].map(([name, users]) => ({ name, users, level: worst(users) }));
}

function one({ name, users, level }) {
  const reached = `Reachable from ${users.filter((disk) => disk.level !== 'bad').length} of ${plural(users.length, 'host')}`;
  const list = () => table(`Hosts that import ${name}`, columns, users, ({ machine, device }) => `${machine} ${device}`);
  return item({ name, facts: [bytes(users[0].size_bytes)] }, fold(`disk ${name}`, reached, list, level !== 'ok'));
}

export const disks = {
  id: 'disks',
  title: 'Imported disks',
  entries: (overview) => overview.disks,
  draw: (overview) => paged({ name: 'disks', what: 'disks', size: 8 }, units(overview.disks), (shown) => shown.map(one)),
};
