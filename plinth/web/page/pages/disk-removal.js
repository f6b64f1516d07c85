// The removal of a disk or a pair from a pool.

import { path, request } from '../api.js';
import { loadJobs } from '../data.js';
import { bytes, percent } from '../format.js';
import { isSuperuser } from '../store.js';
import { h } from '../ui/dom.js';
import { openForm } from '../ui/form.js';
import { button, card, meter, note } from '../ui/widgets.js';
import { previewAndRun } from './jobs.js';

/** @type {(pool: Api.Pool, disk: string) => import('./jobs.js').Procedure} */
const procedure = ({ name }, disk) => ({ path: path`pools/${name}/remove-disk`, body: { disk } });

/** @type {(pool: Api.Pool, device: string) => string} */
function diskLabel({ disks, node }, device) {
  const localDisk = disks.find((disk) => disk.device === device)?.local_disk;
  return localDisk ? `the pair with ${localDisk} on ${node}` : device;
}

/** @param {Api.Pool} pool */
export const removeDisk = (pool) =>
  openForm({
    title: `Remove a disk from ${pool.name}`,
    action: 'Review',
    intro: `The pool stays in use while the data moves to its other disks. Then ${pool.replicated ? 'both disks of the pair are' : 'the disk is'} erased.`,
    fields: () => [
      {
        name: 'disk',
        label: pool.replicated ? 'Pair' : 'Disk',
        type: 'radios',
        required: true,
        choices: pool.disks.map(({ device, size_bytes }) => ({ value: device, label: diskLabel(pool, device), detail: bytes(size_bytes) })),
      },
    ],
    submit: (values) => previewAndRun(procedure(pool, values.text('disk')), 'Remove'),
  });

/** @type {(pool: Api.Pool, device: string) => void} */
const finish = (pool, device) =>
  openForm({
    title: `Finish the removal of ${diskLabel(pool, device)}`,
    action: 'Review',
    intro: `This moves any remaining data, takes the disk out of ${pool.name}, and erases it.`,
    submit: () => previewAndRun(procedure(pool, device), 'Remove'),
  });

/** @type {(pool: Api.Pool, device: string) => void} */
const cancel = (pool, device) =>
  openForm({
    title: `Cancel the removal of ${diskLabel(pool, device)}`,
    action: 'Keep the disk',
    intro: `The disk stays in ${pool.name}, and its data stops moving.`,
    submit: () => request('DELETE', path`pools/${pool.name}/disk-removal`),
  });

/** @type {(removal: Api.DiskRemoval, label: string) => Child} */
function stateView({ index, position, size_bytes, error }, label) {
  if (error) return note('bad', `The removal of ${label} has failed, so the pool keeps using it: ${error}`);
  if (index === null) return note('info', `The pool no longer uses ${label}, but has not released and erased it yet.`);

  return meter(position / size_bytes, `Removal of ${label}`, `Moving the data off ${label}: ${percent(position / size_bytes)}`);
}

/** The removal that is running, has failed or was interrupted, if there is one. @param {Api.Pool} pool */
export function removalCard(pool) {
  const removal = pool.disk_removal;
  if (!removal) return null;

  const hasJob = loadJobs().data?.items.some(
    (job) => job.operation === 'remove_pool_disk' && job.pool === pool.name && job.state === 'running',
  );
  const tools = isSuperuser() && [
    !hasJob && button(removal.error ? 'Retry' : 'Finish', () => finish(pool, removal.device)),
    removal.index !== null && button('Cancel', () => cancel(pool, removal.device)),
  ];

  const state = stateView(removal, diskLabel(pool, removal.device));
  return card({ id: 'disk-removal', title: 'Disk removal', tools }, h('ul', { class: 'tasks' }, h('li', {}, h('div', {}, state))));
}
