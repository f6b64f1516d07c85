// The snapshots and snapshot schedules of a pool.

import { request } from './api.js';
import { formButton, words } from './form.js';
import { bytes, clock, day, duration } from './format.js';
import { NAME_FIELD, cloneButton, takeSnapshots } from './pool-volumes.js';

const time = (seconds) => `${day(seconds * 1000)} ${clock(seconds * 1000)}`;
const keyOf = ({ volume, name }) => `${volume}@${name}`;
const volumesField = (value) => ['volumes', 'Volumes', { required: true, value, hint: 'Separate names with spaces. All are captured at the same instant.' }];

function actions(snapshot) {
  const path = `pools/${snapshot.pool}/volumes/${snapshot.volume}`;
  return [
    cloneButton(snapshot.pool, keyOf(snapshot)),
    formButton('Roll back', {
      title: `Roll back to ${keyOf(snapshot)}`,
      warning: `This discards everything written to ${snapshot.volume} since ${time(snapshot.created)}. No host may have the volume mounted.`,
      submit: () => request('POST', `${path}/rollback`, { snapshot: snapshot.name }),
    }),
    formButton('Delete', {
      title: `Delete ${keyOf(snapshot)}`,
      warning: 'This destroys the snapshot. Its volume and its clones are not affected.',
      submit: () => request('DELETE', `${path}/snapshots/${snapshot.name}`),
    }),
  ];
}

export const snapshots = {
  keyOf,
  columns: [
    ['Snapshot', keyOf],
    ['Created', ({ created }) => time(created)],
    ['Size', ({ size_bytes }) => bytes(size_bytes), 'number'],
    ['Referenced', ({ used_bytes }) => bytes(used_bytes), 'number'],
    ['Schedule', ({ schedule }) => schedule],
    ['Actions', actions, 'actions'],
  ],
  create: (pool) =>
    formButton('New snapshot', {
      title: 'New snapshot',
      action: 'Create',
      fields: [NAME_FIELD, volumesField()],
      submit: ({ name, volumes }) => takeSnapshots(pool, name, words(volumes)),
    }),
};

const scheduleForm = ({ pool, name, volumes = [], every_seconds = 3600, keep = 24 }) => ({
  title: name ? `Edit ${name}` : 'New schedule',
  action: 'Save',
  fields: [
    ...(name ? [] : [NAME_FIELD]),
    volumesField(volumes.join(' ')),
    ['minutes', 'Interval in minutes', { type: 'number', step: 'any', min: 0, required: true, value: every_seconds / 60 }],
    ['keep', 'Snapshots to keep', { type: 'number', min: 1, required: true, value: keep, hint: 'Each run deletes the older ones of this schedule.' }],
  ],
  async submit(form) {
    const { items } = await request('GET', `pools/${pool}/schedules`);
    if (!name && items.some((other) => other.name === form.name)) throw new Error(`schedule ${form.name} already exists`);
    const settings = { volumes: words(form.volumes), every_seconds: Math.round(form.minutes * 60), keep: Number(form.keep) };
    await request('PUT', `pools/${pool}/schedules/${name ?? form.name}`, settings);
  },
});

const scheduleActions = (schedule) => [
  formButton('Edit', scheduleForm(schedule)),
  formButton('Delete', {
    title: `Delete ${schedule.name}`,
    warning: 'The schedule takes no more snapshots. The existing ones remain.',
    submit: () => request('DELETE', `pools/${schedule.pool}/schedules/${schedule.name}`),
  }),
];

export const schedules = {
  columns: [
    ['Schedule', ({ name }) => name],
    ['Every', ({ every_seconds }) => duration(every_seconds), 'number'],
    ['Keeps', ({ keep }) => keep, 'number'],
    ['Next run', ({ next_run }) => time(next_run)],
    ['Volumes', ({ volumes }) => volumes.join(', ')],
    ['Actions', scheduleActions, 'actions'],
  ],
  create: (pool) => formButton('New schedule', scheduleForm({ pool })),
};
