// What this node's pages cannot show of the pools that are on one other node.

import { loadHealth } from '../data.js';
import { store } from '../store.js';
import { h } from '../ui/dom.js';
import { note } from '../ui/widgets.js';

/** Names the pools that the lists omit, because another pool has their name. */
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

/** The other node that has the only copy of a pool, and so its disks and graphs. @param {Api.Pool} pool */
export function otherOwner({ replicated, shared, node }) {
  const isOther = !replicated && !shared && node !== store.overview?.machine;
  return isOther ? store.overview?.machines.find(({ name }) => name === node) : undefined;
}

/** @param {Api.Machine} owner */
export const ownerNote = ({ name, page }) =>
  note('info', [
    `This pool is only on ${name}. Its disks, scrubs and graphs are managed there. `,
    page && h('a', { href: page }, `Open ${name}`),
  ]);
