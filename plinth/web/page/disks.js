// Disks that machines have from targets, and their paths.

import { h } from './dom.js';
import { state } from './explain.js';
import { bytes, plural } from './format.js';
import { grouped, paged, table } from './lists.js';
import { worst } from './marks.js';
import { fold, item, quiet } from './widgets.js';

const WORDS = { ok: 'reachable', warn: 'degraded', bad: 'unreachable' };

const columns = [
  ['Machine', ({ machine }) => machine],
  ['State', (disk) => state(disk, `${disk.device} on ${disk.machine}`, WORDS[disk.level] ?? disk.level), 'bare'],
  ['Device', ({ device }) => device],
  ['Paths', ({ paths }) => h('ul', {}, paths.map((path) => h('li', {}, `${path.portal} `, quiet(path.state))))],
];

/** Machines have names of their own for a disk: they agree on where it comes from. */
function units(all) {
  const origin = ({ paths: [path], device }) => (path ? `${path.target}, LUN ${path.lun}` : device);
  return [...grouped(all, origin)].map(([name, users]) => ({ name, users, level: worst(users) }));
}

function one({ name, users, level }) {
  const reached = `Reached by ${users.filter((disk) => disk.level !== 'bad').length} of ${plural(users.length, 'machine')}`;
  const list = () => table(`Machines that have ${name}`, columns, users, ({ machine, device }) => `${machine} ${device}`);
  return item({ name, facts: [bytes(users[0].size_bytes)] }, fold(`disk ${name}`, reached, list, level !== 'ok'));
}

export const disks = {
  id: 'disks',
  title: 'Imported disks',
  things: (overview) => overview.disks,
  draw: (overview) => paged({ name: 'disks', what: 'disks', size: 8 }, units(overview.disks), (shown) => shown.map(one)),
};
