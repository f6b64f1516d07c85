// The audit log: the changes that the pools have recorded, and the actions on the cluster.

import { path } from '../api.js';
import { acrossPools, mapLoaded } from '../data.js';
import { dateTime, sentence } from '../format.js';
import { load, loadList } from '../poll.js';
import { dataTable } from '../ui/table.js';
import { card, whenLoaded } from '../ui/widgets.js';

/** @typedef {{key: string, time: number, scope: string, caller: string, action: string}} Entry */

/** @type {(pool: string) => Loaded<Entry[]>} */
function poolEntries(pool) {
  /** @type {Loaded<Api.AuditEntry[]>} */
  const entries = loadList(path`pools/${pool}/audit`);
  return mapLoaded(entries, (all) => all.map((entry) => ({ ...entry, key: `${pool} ${entry.sequence}`, scope: `pool ${pool}` })));
}

/** @returns {Loaded<Entry[]>} */
function clusterEntries() {
  /** @type {Loaded<{events: Api.TimelineEvent[]}>} */
  const timeline = load('events');

  return mapLoaded(timeline, ({ events }) =>
    events
      .filter(({ user }) => user)
      .map(({ at_ms, machine, user, text }) => ({
        key: `${machine} ${at_ms} ${text}`,
        time: at_ms / 1000,
        scope: `node ${machine}`,
        caller: `user ${user}`,
        action: text,
      })),
  );
}

/** @param {Entry[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'changes',
    rows,
    keyOf: ({ key }) => key,
    order: { title: 'Time', descending: true },
    columns: [
      { title: 'Change', value: ({ action }) => sentence(action) },
      { title: 'Time', value: ({ time }) => dateTime(time) },
      { title: 'Who', value: ({ caller }) => caller },
      { title: 'Where', value: ({ scope }) => scope, secondary: true },
    ],
    empty: 'No changes yet.',
  });

/** @returns {Page} */
export function auditPage() {
  const pools = acrossPools(poolEntries);
  const cluster = clusterEntries();
  const entries = { data: pools.data && [...pools.data, ...(cluster.data ?? [])], error: pools.error ?? cluster.error };

  return { title: 'Audit log', description: 'Who changed what, and when.', body: card({ id: 'audit-list' }, whenLoaded(entries, table)) };
}
