// The list of pools, and the page of one pool.

import { path } from '../api.js';
import { currentRates, loadDisks, loadHealth, loadIntegrity, loadPools } from '../data.js';
import { bytes, count, names, percent, plural } from '../format.js';
import { load } from '../poll.js';
import { go, href } from '../route.js';
import { isStale, isSuperuser } from '../store.js';
import { h, present } from '../ui/dom.js';
import { historyCard, speedTiles } from '../ui/graphs.js';
import { dataTable } from '../ui/table.js';
import { button, card, code, link, meter, properties, quiet, status, tag, tile, whenLoaded } from '../ui/widgets.js';
import { alertTask } from './alerts.js';
import { removalCard, removeDisk } from './disk-removal.js';
import { poolDiskTable } from './disks.js';
import { encryptionCard, missingKeyNote, recoverPool } from './encryption.js';
import { otherOwner, ownerNote } from './other-pools.js';
import { freeBytes } from './pickers.js';
import * as forms from './pool-forms.js';
import { scrubState } from './scrubs.js';

const LATEST_FORMAT = 2;
/** @type {Record<string, string>} */
const LEVELS = { online: 'ok', degraded: 'warn', offline: 'bad' };
/** @type {Record<string, string[]>} */
const PROTECTIONS = {
  redundant: ['ok', 'Two copies, in sync'],
  degraded: ['warn', 'Redundancy is reduced'],
  shared: ['ok', 'Shared disk with failover'],
  single: ['info', 'One copy, no failover'],
  offline: ['bad', 'Offline'],
};

/** @param {Api.Pool} pool */
const poolState = ({ state }) => status(LEVELS[state], state);

/** @param {Api.Pool} pool */
const encryptionTag = ({ encryption }) => encryption && tag('encrypted');

/** @param {string} pool */
export function protectionState(pool) {
  const { data, error } = loadHealth();
  const protection = error || isStale() ? undefined : data?.pools.find(({ name }) => name === pool)?.protection;
  const [level, text] = PROTECTIONS[protection ?? ''] ?? ['unknown', 'Unknown'];

  return status(level, text);
}

/** @type {(pool: string, usage: Api.Usage, text?: Child) => Child} */
export function capacityMeter(pool, { used_bytes, size_bytes }, text) {
  const alert = loadHealth().data?.alerts.find((one) => one.kind === 'pool_full' && one.pool === pool);
  return meter(used_bytes / size_bytes, `Used space of ${pool}`, text, alert?.level);
}

/** @param {Api.Pool[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'pools',
    rows,
    keyOf: ({ name }) => name,
    columns: [
      { title: 'Pool', value: ({ name }) => name, cell: (pool) => [link(pool.name, 'pools', pool.name), encryptionTag(pool)] },
      { title: 'State', value: ({ state }) => state, cell: poolState },
      { title: 'Protection', value: ({ replicated }) => Number(replicated), cell: ({ name }) => protectionState(name), secondary: true },
      {
        title: 'Used',
        value: ({ usage }) => usage && usage.used_bytes / usage.size_bytes,
        cell: ({ name, usage }) => usage && capacityMeter(name, usage, `${bytes(usage.used_bytes)} of ${bytes(usage.size_bytes)}`),
      },
      { title: 'Volumes', value: ({ usage }) => usage?.volumes, numeric: true, secondary: true },
      { title: 'Served by', value: ({ node }) => node, secondary: true },
    ],
    empty: isSuperuser() ? 'No pools yet.' : 'No pools yet. Only a superuser can create one.',
  });

/** @returns {Page} */
export const poolsPage = () => ({
  title: 'Pools',
  description: 'A pool turns disks into thin volumes with snapshots.',
  tools: isSuperuser() && [
    button('Import', forms.importPool),
    button('Recover', () => recoverPool()),
    button('New pool', () => go('setup'), 'primary'),
  ],
  body: [loadPools().data?.map(missingKeyNote), card({ id: 'pool-list' }, whenLoaded(loadPools(), table))],
});

/** @type {(pool: string, usage: Api.Usage) => Child} */
function summary(pool, usage) {
  const rates = currentRates(pool);
  const tiles = [
    tile('Used', bytes(usage.used_bytes), capacityMeter(pool, usage, percent(usage.used_bytes / usage.size_bytes))),
    tile('Free', bytes(freeBytes(usage)), [
      `of ${bytes(usage.size_bytes)}`,
      usage.reserved_bytes > 0 && `, besides ${bytes(usage.reserved_bytes)} reserved`,
    ]),
    tile('Provisioned', bytes(usage.provisioned_bytes), `in ${plural(usage.volumes, 'volume')}`),
    speedTiles(rates && [...rates.values()]),
  ];

  return card({ id: 'summary' }, h('dl', { class: 'tiles large' }, tiles));
}

/** @param {Api.Pool} pool */
function detailsCard({ name, node, portals, target, nvme, usage }) {
  const integrity = usage && loadIntegrity(name).data;

  return card(
    { id: 'details', title: 'Details' },
    properties([
      ['Protection', protectionState(name)],
      integrity && ['Integrity', scrubState(integrity)],
      ['Served by', node ?? quiet('no node')],
      ['Portals', names(portals)],
      ['Target', code(target)],
      nvme && ['NVMe portals', names(nvme.portals)],
      nvme && ['NVMe subsystem', code(nvme.subsystem)],
      usage && ['Snapshots', count(usage.snapshots)],
      usage && ['Reserved', bytes(usage.reserved_bytes)],
      usage && ['Metadata', `${bytes(usage.metadata_used_bytes)} of ${bytes(usage.metadata_bytes)} used`],
    ]),
  );
}

/** @param {Api.Pool} pool */
function maintenanceCard(pool) {
  const failsOver = pool.replicated || pool.shared;
  /** @type {Sparse<[string, string, (pool: Api.Pool) => unknown]>} */
  const operations = [
    pool.state === 'offline' && ['Recover', 'If the pool is encrypted and the nodes lack its key, unlock it.', recoverPool],
    !failsOver && ['Add a second node', 'Keep a second copy, and fail over to it.', ({ name }) => go('setup', name)],
    failsOver && ['Move', 'Serve the pool from another node.', forms.move],
    failsOver && ['Add an address', 'Give the hosts another path.', forms.addAddress],
    failsOver && pool.portals.length > 1 && ['Remove an address', 'Close one of the paths.', forms.removeAddress],
    pool.replicated && ['Replace the peer', 'Set up the other node after a reinstallation.', forms.replaceNode],
    (pool.format ?? LATEST_FORMAT) < LATEST_FORMAT && ['Upgrade', 'Convert the pool to the latest format.', forms.upgrade],
    !failsOver && ['Export', 'Stop serving the pool, and keep its disks intact.', forms.exportPool],
    ['Delete', 'Erase a pool that has no volumes.', forms.deletePool],
  ];

  const items = present(operations).map(([label, text, open]) =>
    h(
      'li',
      { key: label },
      h('div', {}, text),
      button(label, () => open(pool), open === forms.deletePool ? 'danger' : undefined),
    ),
  );
  return card({ id: 'maintenance', title: 'Maintenance' }, h('ul', { class: 'tasks' }, items));
}

/** @param {Api.Pool} pool */
function poolBody(pool) {
  const { name, usage } = pool;
  const alerts = loadHealth().data?.alerts.filter((alert) => alert.pool === name) ?? [];
  const head = [
    missingKeyNote(pool),
    alerts.length > 0 && card({ id: 'alert-list', title: 'Alerts' }, h('ul', { class: 'tasks' }, alerts.map(alertTask))),
    usage && summary(name, usage),
  ];

  const owner = otherOwner(pool);
  if (owner) return [...head, ownerNote(owner), detailsCard(pool), encryptionCard(pool)];

  const tools = isSuperuser() &&
    !pool.disk_removal && [
      button('Grow', () => forms.grow(pool)),
      !pool.shared && button('Add disks', () => forms.addDisks(pool)),
      pool.disks.length > 1 && button('Remove a disk', () => removeDisk(pool)),
    ];
  const disks = card({ id: 'pool-disks', title: 'Disks', tools }, whenLoaded(loadDisks(name), poolDiskTable));

  return [
    ...head,
    removalCard(pool),
    historyCard('pool', name),
    h(
      'div',
      { class: 'with-side' },
      h('div', { class: 'stack' }, disks, isSuperuser() && maintenanceCard(pool)),
      h('div', { class: 'stack' }, detailsCard(pool), encryptionCard(pool)),
    ),
  ];
}

/** @type {(name: string) => Page} */
export function poolPage(name) {
  /** @type {Loaded<Api.Pool>} */
  const loaded = load(path`pools/${name}`);
  return {
    title: name,
    parent: ['Pools', href('pools')],
    badge: loaded.data && [poolState(loaded.data), encryptionTag(loaded.data)],
    body: whenLoaded(loaded, poolBody),
  };
}
