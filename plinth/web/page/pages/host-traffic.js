// The current traffic and the paths of the connected hosts.

import { currentHostRates, onlinePools } from '../data.js';
import { byteRate, count, latency } from '../format.js';
import { dataTable } from '../ui/table.js';
import { card } from '../ui/widgets.js';

export function hostTrafficCard() {
  const all = onlinePools().flatMap(({ name: pool }) => [...(currentHostRates(pool) ?? [])].map(([host, one]) => ({ host, pool, ...one })));
  const rows = all.filter(({ paths }) => paths > 0);

  const table = dataTable({
    noun: 'connections',
    rows,
    keyOf: ({ host, pool }) => `${host} to ${pool}`,
    columns: [
      { title: 'Host', value: ({ host }) => host },
      { title: 'Pool', value: ({ pool }) => pool },
      { title: 'Paths', value: ({ paths }) => paths, numeric: true },
      { title: 'IOPS', value: ({ ops }) => ops, cell: ({ ops }) => count(ops), numeric: true },
      { title: 'Throughput', value: ({ bytes }) => bytes, cell: ({ bytes }) => byteRate(bytes), numeric: true },
      { title: 'Latency', value: ({ busy, ops }) => busy / ops || 0, cell: ({ busy, ops }) => latency(busy / ops), numeric: true },
    ],
    empty: 'None.',
  });

  return rows.length > 0 && card({ id: 'host-traffic', title: 'Traffic', summary: 'now' }, table);
}
