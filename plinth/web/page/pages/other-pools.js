// Names the pools that this node's pages cannot show, because they are on one other node and share their name with another pool.

import { loadHealth } from '../data.js';
import { store } from '../store.js';
import { h } from '../ui/dom.js';
import { note } from '../ui/widgets.js';

export function otherPoolsNotes() {
  const pools = loadHealth().data?.pools.filter(({ name }) => name.includes('@')) ?? [];

  return pools.map(({ name, protection }) => {
    const [pool, node] = name.split('@');
    const page = store.overview?.machines.find((machine) => machine.name === node)?.page;
    const text = `${node} has its own pool named ${pool}. The lists here omit it and its volumes. `;

    if (protection === 'offline') return note('bad', `${text}It is offline.`);
    return note('info', [text, page ? h('a', { href: page }, `Open ${node}`) : `Manage it on ${node}.`]);
  });
}
