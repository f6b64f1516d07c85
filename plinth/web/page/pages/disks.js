// The disks of the pools and of the nodes, and their replacement.

import { path, request } from '../api.js';
import { acrossPools, loadDisks, loadNodes, loadPools } from '../data.js';
import { bytes, names, percent } from '../format.js';
import { isSuperuser } from '../store.js';
import { openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { card, link, meter, note, properties, status, whenLoaded } from '../ui/widgets.js';
import { previewAndRun } from './jobs.js';
import { DISK_STATES, atLeastOne, diskName, disksField, isSameDisk, offering, overwriteField } from './pickers.js';

/** @type {Record<string, string[]>} */
const STATES = {
  ok: ['ok', 'healthy'],
  outdated: ['warn', 'outdated'],
  failed: ['bad', 'failed'],
  unknown: ['unknown', 'unknown'],
  unfinished: ['warn', 'not added completely'],
};

/** A node with its disks. Until they are known, the error says why. @type {(name: string) => Api.ClusterNode} */
export function nodeNamed(name) {
  const { data, error } = loadNodes();
  const reason = data ? `${name} is not a node of this cluster.` : (error?.message ?? 'Loading…');

  return (
    data?.items.find((node) => node.name === name) ?? {
      name,
      local: false,
      member: false,
      error: reason,
      disks: [],
      networks: [],
      findings: [],
    }
  );
}

/** @param {Api.PoolDisk} old */
function replace(old) {
  const { pool, node, index, path: oldPath } = old;
  const isReplicated = loadPools().data?.find(({ name }) => name === pool)?.replicated;

  openForm({
    title: `Replace ${oldPath} of ${pool} on ${node}`,
    action: 'Review',
    intro: `The pool ${pool} stays in use while its data is copied to the new disk.`,
    fields(values) {
      // A disk that works again can replace itself.
      const candidates = offering(nodeNamed(node), 'has_data', (disk) => old.state === 'failed' && isSameDisk(disk, old));
      return [disksField('disk', candidates, 'radios'), overwriteField(values, { disk: candidates })];
    },
    submit(values) {
      const body = {
        disk: atLeastOne(values, 'disk', 'disk')[0],
        index,
        overwrite: values.flag('overwrite'),
        ...(isReplicated && { node }),
      };
      const summary = properties([
        ['Node', node],
        ['Old disk', oldPath],
        ['New disk', nodeNamed(node).disks.find(({ id }) => id === body.disk)?.path ?? body.disk],
      ]);

      return previewAndRun({ path: path`pools/${pool}/replace-disk`, body }, 'Replace', summary);
    },
  });
}

/** @param {Api.PoolDisk} disk */
function diskState({ state, ratio, path: diskPath }) {
  if (state === 'syncing') return meter(ratio ?? 0, `Sync of ${diskPath}`, `syncing ${percent(ratio)}`);

  const [level, text] = STATES[state] ?? ['unknown', state];
  return status(level, text);
}

/** An interrupted Add disks leaves a disk that the pool does not use yet. It has neither failed nor data to lose. @param {Api.PoolDisk} disk */
function isUnfinished({ pool, index }) {
  const served = loadPools().data?.find(({ name, usage }) => name === pool && usage);

  // At the end of a removal, the pool has renumbered its disks before the nodes have.
  return served !== undefined && served.disk_removal?.index !== null && index >= served.disks.length;
}

/** @param {Api.PoolDisk} disk */
const canReplace = ({ pool, state }) => state !== 'unfinished' && !loadPools().data?.find(({ name }) => name === pool)?.disk_removal;

/** @param {Api.PoolDisk[]} disks */
export function poolDiskTable(disks) {
  const rows = disks.map((disk) => (isUnfinished(disk) ? { ...disk, state: 'unfinished' } : disk));
  const unfinished = Map.groupBy(disks.filter(isUnfinished), ({ pool }) => pool);
  const advice = [...unfinished].map(([pool, same]) => {
    const list = names(same.map((disk) => `${disk.path} on ${disk.node}`));
    return note(
      'warn',
      `The pool does not use ${list} yet. If no job is adding them, use \`plinth pool add-disk ${pool}\` with the same disks.`,
    );
  });

  const table = dataTable({
    noun: 'pool disks',
    rows,
    keyOf: ({ pool, node, index }) => `disk ${index} of ${pool} on ${node}`,
    order: { title: 'Node', descending: false },
    columns: [
      { title: 'Disk', value: (disk) => disk.path },
      { title: 'Node', value: ({ node }) => node },
      { title: 'Pool', value: ({ pool }) => pool, cell: ({ pool }) => link(pool, 'pools', pool), secondary: true },
      { title: 'Number', value: ({ index }) => index, numeric: true, secondary: true },
      { title: 'Size', value: (disk) => disk.size_bytes, cell: (disk) => bytes(disk.size_bytes), numeric: true, secondary: true },
      { title: 'State', value: ({ state }) => state, cell: diskState },
    ],
    actions: [isSuperuser() && { label: 'Replace', one: replace, applies: canReplace }],
    empty: 'No disk belongs to a pool.',
  });
  return [advice, table];
}

/** @param {Api.NodeDisk & {node: string}} disk */
const forget = ({ node, id }) =>
  openForm({
    title: `Forget ${id} on ${node}`,
    action: 'Forget',
    warning: 'The node stops waiting for this disk. Do this only if the disk is gone for good.',
    submit: () => request('POST', path`nodes/${node}/forget-disk`, { disk: id }),
  });

/** @param {Api.Nodes} nodes */
function nodeDiskTable({ items }) {
  const rows = items.flatMap((node) => node.disks.map((disk) => ({ ...disk, node: node.name })));

  const table = dataTable({
    noun: 'disks',
    rows,
    keyOf: ({ node, id }) => `${id} on ${node}`,
    order: { title: 'Node', descending: false },
    columns: [
      { title: 'Disk', value: diskName },
      { title: 'Node', value: ({ node }) => node },
      { title: 'Size', value: (disk) => disk.size_bytes, cell: (disk) => bytes(disk.size_bytes), numeric: true, secondary: true },
      { title: 'Model', value: ({ model }) => model, secondary: true },
      { title: 'Serial number', value: ({ serial }) => serial, secondary: true },
      { title: 'Use', value: ({ state, uses }) => [DISK_STATES[state] ?? state, ...uses].join(' · ') },
    ],
    actions: [
      rows.some(({ state }) => state === 'missing') && { label: 'Forget', one: forget, applies: ({ state }) => state === 'missing' },
    ],
    empty: 'No disks were found.',
  });
  return [items.map(({ name, error }) => error && note('warn', `Cannot list the disks of ${name}: ${error}`)), table];
}

/** @returns {Page} */
export const disksPage = () => ({
  title: 'Disks',
  description: isSuperuser()
    ? 'To replace a disk, install the new one, and select the old one below.'
    : 'Only a superuser can replace a disk.',
  body: [
    card({ id: 'pool-disks', title: 'Disks in pools' }, whenLoaded(acrossPools(loadDisks), poolDiskTable)),
    isSuperuser() && card({ id: 'node-disks', title: 'All disks of the nodes' }, whenLoaded(loadNodes(), nodeDiskTable)),
  ],
});
