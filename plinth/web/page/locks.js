// Contended locks, with their waiters and holders.

import { h } from './dom.js';
import { state } from './explain.js';
import { duration, plural } from './format.js';
import { paged, table } from './lists.js';
import { quiet, tag } from './widgets.js';

const PARTIES_MAX = 4;

function parties(all) {
  const party = ({ machine, command, pid, mode, seconds, lost }) =>
    h('li', {}, `${machine} `, quiet(command ? `${command} (${pid}) ` : ''), `${mode}, ${duration(seconds)}`, lost && tag('failed, not fenced yet', 'bad'));
  const more = all.length > PARTIES_MAX && h('li', {}, quiet(`and ${all.length - PARTIES_MAX} more`));
  return all.length ? h('ul', {}, all.slice(0, PARTIES_MAX).map(party), more) : quiet('none');
}

const nameOf = ({ lockspace, resource }) => `${lockspace}: ${resource}`;

const columns = [
  ['Lock', nameOf],
  ['State', (wait) => state(wait, nameOf(wait), `${wait.waiters.length} waiting`), 'bare'],
  ['Requested by', ({ waiters }) => parties(waiters)],
  ['Held by', ({ holders }) => parties(holders)],
];

export const locks = {
  id: 'locks',
  title: 'Locks',
  entries: (overview) => overview.lock_waits,
  shown: ({ cluster, lock_waits }) => Boolean(cluster) || lock_waits.length > 0,
  summary: ({ lock_waits: waits }) => (waits.length ? `${plural(waits.length, 'lock')} with waiters` : 'no waiters'),
  draw: ({ lock_waits: waits }) =>
    waits.length > 0 && paged({ name: 'locks', what: 'locks', size: 10 }, waits, (shown) => table('Locks with waiters', columns, shown, nameOf)),
};
