// The trash: deleted volumes and snapshots that can be restored.

import { path, request } from '../api.js';
import { acrossPools, loadPools } from '../data.js';
import { bytes, dateTime, names, plural } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin } from '../store.js';
import { nameField } from '../ui/fields.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { card, whenLoaded } from '../ui/widgets.js';

/** @param {Api.TrashItem} item */
const nameOf = ({ pool, volume, snapshot }) => `${pool}/${volume}${snapshot ? `@${snapshot}` : ''}`;

/** @param {Api.TrashItem} item */
const itemPath = ({ pool, id }) => path`pools/${pool}/trash/${String(id)}`;

/** The pools of these objects in which a deletion is final. @param {{pool: string}[]} objects */
const poolsWithoutTrash = (objects) =>
  [...new Set(objects.map(({ pool }) => pool))].filter((pool) => !loadPools().data?.find(({ name }) => name === pool)?.usage?.keeps_trash);

/** Says whether deleting some volumes or snapshots can be undone. @param {{pool: string}[]} objects */
export function trashWarning(objects) {
  const pools = poolsWithoutTrash(objects);

  return pools.length > 0
    ? `In ${names(pools)}, this cannot be undone, because a trash needs format 3 and a pool that is less than 80 % full.`
    : 'You can undo this on the Trash page for a day, unless the pool needs the space sooner.';
}

/** @param {Api.TrashItem} item */
const undelete = (item) =>
  openForm({
    title: `Undelete ${nameOf(item)}`,
    action: 'Undelete',
    intro: !item.snapshot && 'The volume keeps its WWN and its snapshots. It has no mappings, schedules, protection groups or reservation.',
    fields: () => [nameField(item.snapshot ?? item.volume)],
    submit: (values) => request('POST', `${itemPath(item)}/undelete`, { name: values.text('name') }),
  });

/** @param {Api.TrashItem[]} rows */
const purge = (rows) =>
  confirmDeletion({
    noun: 'item',
    rows,
    nameOf,
    warning: 'This cannot be undone.',
    remove: (item) => request('DELETE', itemPath(item)),
  });

/** @param {Api.TrashItem[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'items',
    rows,
    keyOf: ({ pool, id }) => `${pool}/${id}`,
    order: { title: 'Deleted', descending: true },
    columns: [
      { title: 'Name', value: nameOf },
      {
        title: 'Kind',
        value: ({ snapshot, snapshots }) => (snapshot ? 'snapshot' : `volume with ${plural(snapshots, 'snapshot')}`),
        secondary: true,
      },
      { title: 'Size', value: (row) => row.size_bytes, cell: (row) => bytes(row.size_bytes), numeric: true, secondary: true },
      { title: 'Deleted', value: ({ deleted }) => dateTime(deleted) },
      { title: 'Kept until', value: ({ expires }) => dateTime(expires), secondary: true },
    ],
    actions: isAdmin()
      ? [
          { label: 'Undelete', one: undelete },
          { label: 'Delete now', many: purge, danger: true },
        ]
      : [],
    empty: 'The trash is empty.',
  });

/** @returns {Page} */
export const trashPage = () => ({
  title: 'Trash',
  description: 'Deleted volumes and snapshots stay here for a day. A pool that is 80 % full purges the oldest ones first.',
  body: card(
    { id: 'trash-list' },
    whenLoaded(
      acrossPools((pool) => loadList(path`pools/${pool}/trash`)),
      table,
    ),
  ),
});
