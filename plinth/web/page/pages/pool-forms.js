// The forms that change a pool's disks, nodes and addresses.

import { path, request } from '../api.js';
import { loadDisks } from '../data.js';
import { names } from '../format.js';
import { load } from '../poll.js';
import { go } from '../route.js';
import { store } from '../store.js';
import { choicesOf } from '../ui/fields.js';
import { confirmationField, openForm } from '../ui/form.js';
import { nodeNamed } from './disks.js';
import { jobDialog, previewAndRun } from './jobs.js';
import { atLeastOne, diskSize, disksField, isSameDisk, offering, overwriteField, pairBySize } from './pickers.js';

/** @type {(pool: string, operation: string, action: string, body?: object) => Promise<void>} */
const run = (pool, operation, action, body) => previewAndRun({ path: path`pools/${pool}/${operation}`, body }, action);

/** The nodes that can serve a pool. @param {Api.Pool} pool */
function nodesOf({ name, shared }) {
  const all = shared
    ? store.overview?.machines.filter(({ role }) => role === 'node').map((node) => node.name)
    : loadDisks(name).data?.map(({ node }) => node);
  return [...new Set(all)];
}

/**
 * Offers the disk that an interrupted attempt has reserved on a node. The other node may not know of it yet.
 * @type {(node: Api.ClusterNode, pool: Api.Pool) => Api.ClusterNode}
 */
function offeringUnfinished(node, { name, usage, disks }) {
  const reserved = node.disks.filter(({ pool }) => pool === name);
  const members = loadDisks(name).data?.filter((member) => member.node === node.name && member.index < disks.length);
  if (!usage || !members || reserved.length <= disks.length) return node;

  return offering(node, 'prepared', (disk) => reserved.includes(disk) && !members.some((member) => isSameDisk(disk, member)));
}

/** @param {Api.Pool} pool */
export function addDisks(pool) {
  // The daemon takes `disks` from the node that receives the request.
  const here = store.session?.machine ?? '';
  const peer = pool.replicated ? nodesOf(pool).find((node) => node !== here) : undefined;
  /** @param {string} node */
  const candidatesOn = (node) => offeringUnfinished(nodeNamed(node), pool);

  openForm({
    title: `Add disks to ${pool.name}`,
    action: 'Review',
    intro: peer
      ? 'Select the same number of disks on both nodes. They are paired by size.'
      : 'More disks add space, but no redundancy: if one fails, the pool is lost.',
    fields: (values) => [
      disksField('disks', candidatesOn(here), 'checkboxes'),
      peer && disksField('peer_disks', candidatesOn(peer), 'checkboxes'),
      overwriteField(values, { disks: nodeNamed(here), peer_disks: peer ? nodeNamed(peer) : undefined }),
    ],
    submit(values) {
      const disks = atLeastOne(values, 'disks', `disk on ${here}`);
      const sizes = disks.map((id) => diskSize(nodeNamed(here), id));

      return run(pool.name, 'add-disk', 'Add disks', {
        disks,
        peer_disks: peer && pairBySize(sizes, nodeNamed(peer), values.list('peer_disks')),
        overwrite: values.flag('overwrite'),
      });
    },
  });
}

/** @param {Api.Pool} pool */
export const grow = ({ name }) =>
  openForm({
    title: `Grow ${name}`,
    action: 'Review',
    intro: 'After you have enlarged its disks, this makes the pool use the new space.',
    submit: () => run(name, 'grow', 'Grow'),
  });

/** @param {Api.Pool} pool */
export const move = (pool) =>
  openForm({
    title: `Move ${pool.name}`,
    action: 'Review',
    intro: 'I/O pauses until the hosts have reconnected, which takes a few seconds.',
    fields: () => [
      {
        name: 'node',
        label: 'To node',
        type: 'select',
        required: true,
        choices: choicesOf(nodesOf(pool).filter((node) => node !== pool.node)),
      },
    ],
    submit: (values) => run(pool.name, 'move', 'Move', { node: values.text('node') }),
  });

/** @param {Api.Pool} pool */
export const addAddress = ({ name }) =>
  openForm({
    title: `Add an address to ${name}`,
    action: 'Review',
    intro: 'An address in a second network gives the hosts a second path. They reconnect, as after a move.',
    fields: () => [{ name: 'address', label: 'Floating address', required: true, placeholder: '10.0.1.50/24' }],
    submit: (values) => run(name, 'add-address', 'Add', { address: values.text('address') }),
  });

/** @param {Api.Pool} pool */
export const removeAddress = ({ name, portals }) =>
  openForm({
    title: `Remove an address of ${name}`,
    action: 'Review',
    fields: () => [
      {
        name: 'address',
        label: 'Floating address',
        type: 'select',
        choices: choicesOf(portals.map((portal) => portal.replace(/:\d+$|[[\]]/g, ''))),
      },
      {
        name: 'network',
        label: 'Also stop using its network between the nodes',
        type: 'checkbox',
        hint: 'Do this before you disconnect that network for good.',
      },
    ],
    submit: (values) => run(name, 'remove-address', 'Remove', { address: values.text('address'), network: values.flag('network') }),
  });

/** @param {Api.Pool} pool */
export function replaceNode(pool) {
  const peer = nodesOf(pool).find((node) => node !== store.session?.machine) ?? '';
  const sizes = pool.disks.map(({ size_bytes }) => size_bytes);

  openForm({
    title: `Set up ${peer} again`,
    action: 'Review',
    intro: `Reinstall ${peer} with the same name and address first. It then gets a new copy of ${pool.name}.`,
    fields: (values) => [
      disksField(
        'disks',
        offering(nodeNamed(peer), 'own', (disk) => disk.pool === pool.name),
        'checkboxes',
      ),
      overwriteField(values, { disks: nodeNamed(peer) }),
    ],
    submit: (values) =>
      run(pool.name, 'replace-node', 'Set up', {
        node: peer,
        disks: pairBySize(sizes, nodeNamed(peer), values.list('disks')),
        overwrite: values.flag('overwrite'),
      }),
  });
}

/** @param {Api.Pool} pool */
export const upgrade = ({ name }) =>
  openForm({
    title: `Upgrade ${name}`,
    action: 'Review',
    warning: 'Earlier releases cannot open the pool afterwards.',
    submit: () => run(name, 'upgrade', 'Upgrade'),
  });

/** @param {Api.Pool} pool */
export const exportPool = ({ name }) =>
  openForm({
    title: `Export ${name}`,
    action: 'Export',
    danger: true,
    warning: 'The hosts lose all volumes of the pool until you import it again. Its disks stay intact.',
    fields: () => [confirmationField(name)],
    async submit() {
      const job = await request('POST', path`pools/${name}/export?confirm=true`, {});
      go('pools');

      return jobDialog(job);
    },
  });

/** @param {Api.Pool} pool */
export const deletePool = ({ name }) =>
  openForm({
    title: `Delete pool ${name}`,
    action: 'Review',
    danger: true,
    warning: 'This erases the pool with the hosts and tokens that are limited to it. Delete its volumes first.',
    fields: () => [confirmationField(name)],
    submit: () => previewAndRun({ method: 'DELETE', path: path`pools/${name}` }, 'Delete').then(() => go('pools')),
  });

/** @type {Record<string, string>} */
const COPY_STATES = {
  shared: 'shared disk of a cluster',
  newest: 'newer of two copies',
  maybe_stale: 'one of two copies, and possibly the older one',
  stale: 'stale copy, which lacks later writes',
  incomplete: 'incomplete copy',
};

/** The disks of each pool by its UUID, without the stale ones that another disk has replaced. @param {Api.ImportableDisk[]} found */
function disksByPool(found) {
  /** @param {Api.ImportableDisk} old */
  const isReplaced = (old) =>
    old.copy === 'stale' && found.some(({ uuid, index, copy }) => uuid === old.uuid && index === old.index && copy !== 'stale');

  return Map.groupBy(
    found.filter((disk) => !isReplaced(disk)),
    ({ uuid }) => uuid,
  );
}

export function importPool() {
  /** @type {Map<string, Api.ImportableDisk[]>} */
  let pools = new Map();

  openForm({
    title: 'Import a pool',
    action: 'Review',
    intro: 'This serves a pool that is on unused disks of this node, after an export or a reinstallation.',
    fields(values) {
      const { data, error } = load('importable-pools', 30000);
      pools = disksByPool(data ?? []);

      const choices = [...pools].map(([uuid, disks]) => ({
        value: uuid,
        label: disks[0].name,
        detail: names(disks.map(({ disk, copy }) => (copy === 'only' ? disk : `${disk} (${COPY_STATES[copy] ?? copy})`))),
      }));
      const empty = data ? 'No unused disk holds a pool.' : (error?.message ?? 'Searching…');
      const hasOtherCopy = pools.get(values.text('pool'))?.some(({ copy }) => copy !== 'only');

      return [
        { name: 'pool', label: 'Pools found', type: 'radios', required: true, choices, empty },
        hasOtherCopy && {
          name: 'force',
          label: 'The other copy of this pool will never be used again',
          type: 'checkbox',
          required: true,
          hint: 'Writes that have reached only the other copy are lost.',
          attributes: { key: values.text('pool') },
        },
      ];
    },
    submit(values) {
      const disks = pools.get(values.text('pool'));
      if (!disks) throw new Error('select a pool');

      return run(disks[0].name, 'import', 'Import', { disks: disks.map(({ disk }) => disk), force: values.flag('force') });
    },
  });
}
