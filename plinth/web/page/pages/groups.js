// Protection groups: volumes that are captured, mirrored and restored at one instant.

import { ifSameVolumes, path, request } from '../api.js';
import { acrossPools, loadMirrors, loadSchedules } from '../data.js';
import { dateTime, names } from '../format.js';
import { loadList } from '../poll.js';
import { isAdmin } from '../store.js';
import { nameField } from '../ui/fields.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, whenLoaded } from '../ui/widgets.js';
import { VolumePicker, atLeastOne, chosenPool, poolField } from './pickers.js';
import { timestamp } from './snapshots.js';
import { fullName } from './volume-forms.js';

/** @param {Api.Group} group */
const groupPath = ({ pool, name }) => path`pools/${pool}/protection-groups/${name}`;

function newGroup() {
  const picker = new VolumePicker();

  openForm({
    title: 'New protection group',
    action: 'Create',
    fields: (values) => [nameField(), poolField(), picker.field(chosenPool(values))],
    submit(values) {
      const pool = values.text('pool');
      const volumes = atLeastOne(values, 'volumes', 'volume');
      const target = ifSameVolumes(path`pools/${pool}/protection-groups`, picker.identify(pool, volumes));

      return request('POST', target, { name: values.text('name'), volumes });
    },
  });
}

/** @param {Api.Group} group */
function editVolumes(group) {
  const picker = new VolumePicker();

  openForm({
    title: `Volumes of ${fullName(group)}`,
    action: 'Save',
    intro: 'The schedules and mirrors of the group get the same volumes. A volume that leaves keeps its snapshots.',
    fields: () => [picker.field(group.pool, group.volumes)],
    submit(values) {
      const wanted = atLeastOne(values, 'volumes', 'volume');

      return request('PATCH', groupPath(group), {
        add_volumes: wanted.filter((name) => !group.volumes.includes(name)),
        remove_volumes: group.volumes.filter((name) => !wanted.includes(name)),
      });
    },
  });
}

/** @param {Api.Group} group */
function snapshot(group) {
  const field = nameField(timestamp());

  openForm({
    title: `Snapshot ${fullName(group)}`,
    action: 'Take snapshot',
    fields: () => [field],
    async submit(values) {
      const { changed } = await request('POST', `${groupPath(group)}/snapshots`, { name: values.text('name') });
      if (!changed) throw new Error(`snapshot ${values.text('name')} already exists, so no new snapshot was taken`);
    },
  });
}

/** @param {Api.Group} group */
const restore = (group) =>
  openForm({
    title: `Restore ${fullName(group)}`,
    action: 'Restore',
    danger: true,
    warning: `This rolls back ${names(group.volumes)}. Unmount them on every host first, and then log the hosts out or unmap them. A host that has lost its connection without logging out is unmapped.`,
    fields: () => [
      {
        name: 'snapshot',
        label: 'Snapshot',
        type: 'select',
        required: true,
        choices: group.snapshots.toReversed().map(({ name, created }) => ({ value: name, label: `${name} (${dateTime(created)})` })),
      },
      {
        name: 'backup',
        label: 'Keep the current contents as snapshots',
        type: 'checkbox',
        value: true,
        hint: 'Otherwise, everything written since then is lost.',
      },
    ],
    submit: (values) =>
      request('POST', `${groupPath(group)}/rollback`, {
        snapshot: values.text('snapshot'),
        keep_as: values.flag('backup') ? `before-restore-${timestamp()}` : undefined,
      }),
  });

/** The schedules and mirrors that could follow a group, each with the end of its path. @param {Api.Group} group */
function followerChoices({ pool, schedules, mirrors }) {
  /** @type {(kind: string, all: {name: string, volumes: string[]}[], own: string[]) => Choice[]} */
  const choices = (kind, all, own) =>
    all
      .filter(({ name }) => !own.includes(name))
      .map(({ name, volumes }) => ({ value: path`/${`${kind}s`}/${name}`, label: name, detail: `${kind} of ${names(volumes)}` }));

  const sources = loadMirrors(pool).data?.filter(({ role }) => role === 'source');
  return [...choices('schedule', loadSchedules(pool).data ?? [], schedules), ...choices('mirror', sources ?? [], mirrors)];
}

/** @param {Api.Group} group */
const addFollower = (group) =>
  openForm({
    title: `Protect ${fullName(group)}`,
    action: 'Add',
    intro: `The schedule or mirror gets exactly the volumes of the group, ${names(group.volumes)}, and follows each later change.`,
    fields: () => [
      {
        name: 'follower',
        label: 'Schedule or mirror',
        type: 'radios',
        required: true,
        choices: followerChoices(group),
        empty: 'Create one on the Schedules or Mirrors page first.',
      },
    ],
    submit: (values) => request('PUT', groupPath(group) + atLeastOne(values, 'follower', 'schedule or mirror')[0], {}),
  });

/** @param {Api.Group[]} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'protection group',
    rows,
    nameOf: fullName,
    warning: 'Its volumes, snapshots, schedules and mirrors remain.',
    remove: (group) => request('DELETE', groupPath(group)),
  });

/** @param {Api.Group[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'groups',
    rows,
    keyOf: fullName,
    columns: [
      { title: 'Group', value: ({ name }) => name },
      { title: 'Pool', value: ({ pool }) => pool, secondary: true },
      { title: 'Volumes', value: ({ volumes }) => names(volumes) },
      { title: 'Snapshots', value: ({ snapshots }) => snapshots.length, numeric: true, secondary: true },
      { title: 'Schedules', value: ({ schedules }) => names(schedules), secondary: true },
      { title: 'Mirrors', value: ({ mirrors }) => names(mirrors), secondary: true },
    ],
    actions: isAdmin()
      ? [
          { label: 'Snapshot', one: snapshot },
          { label: 'Restore', one: restore, applies: ({ snapshots }) => snapshots.length > 0 },
          { label: 'Edit', one: editVolumes },
          { label: 'Add schedule or mirror', one: addFollower },
          { label: 'Delete', many: remove, danger: true },
        ]
      : [],
    empty: 'No protection groups yet.',
  });

/** @returns {Page} */
export const groupsPage = () => ({
  title: 'Protection groups',
  description: 'The volumes of a group, such as those of one database, are captured, mirrored and restored at the same instant.',
  tools: isAdmin() && button('New group', newGroup, 'primary'),
  body: card(
    { id: 'group-list' },
    whenLoaded(
      acrossPools((pool) => loadList(path`pools/${pool}/protection-groups`)),
      table,
    ),
  ),
});
