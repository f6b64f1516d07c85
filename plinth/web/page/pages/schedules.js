// Snapshot schedules.

import { ifSameVolumes, ifUnchanged, path, request, requestList } from '../api.js';
import { acrossPools, loadSchedules } from '../data.js';
import { dateTime, every, names } from '../format.js';
import { isAdmin } from '../store.js';
import { intervalField, nameField } from '../ui/fields.js';
import { confirmDeletion, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, status, whenLoaded } from '../ui/widgets.js';
import { VolumePicker, atLeastOne, chosenPool, poolField } from './pickers.js';
import { fullName } from './volume-forms.js';

const INTERVALS = [300, 900, 1800, 3600, 14400, 43200, 86400, 604800];
/** The kinds of older snapshots that a schedule can keep, each with its period. */
const PERIODS = { hourly: 'hour', daily: 'day', weekly: 'week', monthly: 'month' };

/** Such as "24, 7 daily". @param {Api.Schedule} schedule */
export const keptText = ({ keep, retention = {} }) =>
  [keep, ...Object.keys(PERIODS).flatMap((kind) => (retention[kind] ? `${retention[kind]} ${kind}` : []))].join(', ');

/** @type {(retention: Record<string, number>) => Field[]} */
const retentionFields = (retention) =>
  Object.entries(PERIODS).map(([name, period]) => ({
    name,
    label: `Also keep the last one of this many ${period}s`,
    type: 'number',
    value: retention[name] || '',
    placeholder: 'none',
    attributes: { min: 0 },
  }));

/** Edits a schedule, or without a name, creates one. @param {Partial<Api.Schedule>} schedule */
export function editSchedule({ pool, name, version, volumes, every_seconds = 3600, keep = 24, retention = {} }) {
  const picker = new VolumePicker();

  openForm({
    title: name ? `Edit ${pool}/${name}` : 'New schedule',
    action: 'Save',
    fields: (values) => [
      !name && nameField(),
      !pool && poolField(),
      picker.field(pool ?? chosenPool(values), volumes),
      intervalField('every', 'Interval', INTERVALS, every_seconds),
      {
        name: 'keep',
        label: 'Snapshots to keep',
        type: 'number',
        required: true,
        value: keep,
        attributes: { min: 1 },
        hint: 'Each run deletes the older ones of this schedule, except the following. Days end at midnight UTC.',
      },
      ...retentionFields(retention),
    ],
    async submit(values) {
      const poolName = pool ?? values.text('pool');
      const list = path`pools/${poolName}/schedules`;
      const exists = !name && (await requestList(list)).some((other) => other.name === values.text('name'));
      if (exists) throw new Error(`schedule ${values.text('name')} already exists`);

      const periods = Object.keys(PERIODS).filter((kind) => values.number(kind) > 0);
      const settings = {
        volumes: atLeastOne(values, 'volumes', 'volume'),
        every_seconds: values.number('every'),
        keep: values.number('keep'),
        retention: periods.length > 0 ? Object.fromEntries(periods.map((kind) => [kind, values.number(kind)])) : undefined,
      };
      const target = ifUnchanged(list + path`/${name ?? values.text('name')}`, { version });
      await request('PUT', ifSameVolumes(target, picker.identify(poolName, settings.volumes)), settings);
    },
  });
}

/** @param {Api.Schedule[]} rows */
const remove = (rows) =>
  confirmDeletion({
    noun: 'schedule',
    rows,
    nameOf: fullName,
    warning: 'No more snapshots are taken. The existing ones remain.',
    remove: ({ pool, name, version }) => request('DELETE', ifUnchanged(path`pools/${pool}/schedules/${name}`, { version })),
  });

/** @param {Api.Schedule[]} rows */
const table = (rows) =>
  dataTable({
    noun: 'schedules',
    rows,
    keyOf: fullName,
    columns: [
      { title: 'Schedule', value: ({ name }) => name },
      {
        title: 'State',
        value: ({ error }) => error ?? '',
        cell: ({ error }) => (error ? status('warn', `Failing: ${error}`) : status('ok', 'Active')),
      },
      { title: 'Pool', value: ({ pool }) => pool, secondary: true },
      { title: 'Interval', value: (row) => row.every_seconds, cell: (row) => every(row.every_seconds) },
      { title: 'Keeps', value: ({ keep }) => keep, cell: keptText, numeric: true, secondary: true },
      { title: 'Next run', value: (row) => dateTime(row.next_run), secondary: true },
      { title: 'Volumes', value: ({ volumes }) => names(volumes) },
    ],
    actions: isAdmin()
      ? [
          { label: 'Edit', one: editSchedule },
          { label: 'Delete', many: remove, danger: true },
        ]
      : [],
    empty: 'No schedules yet.',
  });

/** @returns {Page} */
export const schedulesPage = () => ({
  title: 'Schedules',
  description: 'A schedule takes snapshots at an interval, and deletes its old ones.',
  tools: isAdmin() && button('New schedule', () => editSchedule({}), 'primary'),
  body: card({ id: 'schedule-list' }, whenLoaded(acrossPools(loadSchedules), table)),
});
