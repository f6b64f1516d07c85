// Contended locks, with their waiters and holders.

import { duration, plural } from '../format.js';
import { h } from '../ui/dom.js';
import { quiet, tag } from '../ui/widgets.js';
import { state } from './explain.js';
import { paged, table } from './lists.js';

const PARTIES_MAX = 4;

/** @param {Api.LockClient[]} all */
function parties(all) {
  /** @param {Api.LockClient} client */
  const party = ({ machine, command, pid, mode, seconds, lost }) =>
    h(
      'li',
      {},
      `${machine} `,
      quiet(command ? `${command} (${pid}) ` : ''),
      `${mode}, ${duration(seconds)}`,
      lost && tag('failed, not fenced yet', 'bad'),
    );
  const more = all.length > PARTIES_MAX && h('li', {}, quiet(`and ${all.length - PARTIES_MAX} more`));
  return all.length ? h('ul', {}, all.slice(0, PARTIES_MAX).map(party), more) : quiet('none');
}

/** @param {Api.LockWait} wait */
const nameOf = ({ lockspace, resource }) => `${lockspace}: ${resource}`;

/** @type {PlainColumn<Api.LockWait>[]} */
const columns = [
  ['Lock', nameOf],
  ['State', (wait) => state(wait, nameOf(wait), `${wait.waiters.length} waiting`), 'bare'],
  ['Requested by', ({ waiters }) => parties(waiters)],
  ['Held by', ({ holders }) => parties(holders)],
];

/** @type {Section} */
export const locks = {
  id: 'locks',
  title: 'Locks',
  entries: (overview) => overview.lock_waits,
  shown: ({ cluster, lock_waits }) => Boolean(cluster) || lock_waits.length > 0,
  summary: ({ lock_waits: waits }) => (waits.length ? `${plural(waits.length, 'lock')} with waiters` : 'no waiters'),
  draw: ({ lock_waits: waits }) =>
    waits.length > 0 &&
    paged({ name: 'locks', what: 'locks', size: 10 }, waits, (shown) => table('Locks with waiters', columns, shown, nameOf)),
};
