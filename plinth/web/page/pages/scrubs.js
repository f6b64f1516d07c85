// The checksums and scrubs of each pool.

import { path, request } from '../api.js';
import { loadIntegrity, loadPools } from '../data.js';
import { ago, bytes, count, duration, every, percent, sentence } from '../format.js';
import { isAdmin } from '../store.js';
import { h } from '../ui/dom.js';
import { intervalField } from '../ui/fields.js';
import { confirmIfAsked, openForm } from '../ui/form.js';
import { dataTable } from '../ui/table.js';
import { button, card, link, meter, note, status, tile, whenLoaded } from '../ui/widgets.js';
import { jobDialog } from './jobs.js';

const DAY = 86400;

/** @param {string} pool */
const scrub = (pool) =>
  openForm({
    title: `Scrub ${pool}`,
    action: 'Start',
    intro: 'The pool stays in use, but is slower until the scrub has finished. A scrub cannot be stopped.',
    submit: () => request('POST', path`pools/${pool}/scrub`, {}).then(jobDialog),
  });

/** @type {(pool: string, integrity: Api.Integrity) => void} */
function editSettings(pool, { enabled, scrub_every_seconds: seconds }) {
  const title = `Checksums of ${pool}`;
  const interval = intervalField('every', 'Scrub', [DAY, 7 * DAY, 14 * DAY, 30 * DAY], seconds || 30 * DAY);

  // While checksums are off, the pool keeps its schedule, but does not report it.
  const current = enabled ? String(seconds) : '';
  const choices = [...(enabled ? [] : [{ value: '', label: 'As before' }]), ...(interval.choices ?? []), { value: '0', label: 'Never' }];

  openForm({
    title,
    action: 'Save',
    fields: () => [
      { name: 'enabled', label: 'Verify every read with checksums', type: 'checkbox', value: enabled },
      { ...interval, value: current, choices },
    ],
    submit(values) {
      const scrub_every_seconds = values.text('every') === current ? undefined : values.number('every');
      const body = values.flag('enabled') ? { enabled: true, scrub_every_seconds } : { enabled: false };
      return confirmIfAsked(title, (query) => request('PUT', path`pools/${pool}/integrity` + query, body));
    },
  });
}

/** @param {string} pool */
const acceptDamage = (pool) =>
  openForm({
    title: `Accept the damage in ${pool}`,
    action: 'Accept',
    danger: true,
    warning: 'Hosts then read the damaged data without an error. If you can, restore the affected volumes instead.',
    submit: () =>
      confirmIfAsked(`Accept the damage in ${pool}`, (query) => request('POST', path`pools/${pool}/integrity/accept` + query, {})),
  });

/** @param {Api.Integrity} integrity */
export function scrubState({ enabled, scrubbing, ratio, last_scrub, damaged_bytes, complete, problems }) {
  if (damaged_bytes > 0) return status('bad', `${bytes(damaged_bytes)} damaged`);
  if (problems.length > 0) return status('warn', 'Scrubs or checksums have a problem');
  if (!enabled) return status('info', 'No checksums');
  if (!complete) return status('warn', 'Not every copy can be scrubbed');
  if (scrubbing) return status('info', `Scrubbing: ${percent(ratio)}`);

  return status('ok', last_scrub ? `Scrubbed ${ago(last_scrub)}` : 'Checksums on, not scrubbed yet');
}

/** @type {(pool: string, rows: Api.Integrity['affected']) => Child} */
const damageTable = (pool, rows) =>
  rows.length > 0 &&
  dataTable({
    noun: `damaged ranges of ${pool}`,
    rows,
    keyOf: ({ volume, offset }) => `${volume} ${offset}`,
    columns: [
      {
        title: 'Damaged',
        value: ({ volume }) => volume,
        cell: ({ volume }) => (volume ? link(volume, 'volumes', pool, volume.split('@')[0]) : 'pool metadata'),
      },
      { title: 'Offset', value: ({ offset }) => offset, cell: ({ offset }) => count(offset), numeric: true },
      { title: 'Length', value: (row) => row.bytes, cell: (row) => bytes(row.bytes), numeric: true },
    ],
    empty: 'None.',
  });

/** @type {(pool: string, integrity: Api.Integrity) => Child} */
function details(pool, integrity) {
  const { enabled, scrubbing, ratio, seconds_left, last_scrub, scrub_every_seconds, repaired_blocks, damaged_bytes } = integrity;
  if (!enabled) return note('info', 'This pool has no checksums, so it cannot detect corrupt blocks.');

  const progress = scrubbing && meter(ratio ?? 0, `Scrub of ${pool}`, percent(ratio));
  const tiles = [
    progress
      ? tile('Scrubbing', progress, seconds_left !== null && `${duration(seconds_left)} left`)
      : tile('Last scrub', last_scrub ? ago(last_scrub) : 'Never'),
    tile('Schedule', scrub_every_seconds ? sentence(every(scrub_every_seconds)) : 'None'),
    tile('Repaired blocks', count(repaired_blocks)),
    tile(
      'Damaged data',
      damaged_bytes > 0 ? status('bad', bytes(damaged_bytes)) : 'None',
      !integrity.complete && 'not all copies have reported',
    ),
  ];

  return [
    h('dl', { class: 'tiles' }, tiles),
    integrity.problems.map((problem) => note(damaged_bytes > 0 ? 'bad' : 'warn', sentence(problem))),
    damageTable(pool, integrity.affected),
  ];
}

/** @param {Api.Pool} pool */
function poolCard({ name }) {
  const loaded = loadIntegrity(name);
  const { data } = loaded;

  const tools = data &&
    isAdmin() && [
      data.damaged_bytes > 0 && button('Accept the damage', () => acceptDamage(name), 'danger'),
      button('Settings', () => editSettings(name, data)),
      data.enabled && button('Scrub now', () => scrub(name)),
    ];
  return card(
    { id: `scrub-${name}`, title: name, tools },
    whenLoaded(loaded, (integrity) => details(name, integrity)),
  );
}

/** @returns {Page} */
export const scrubsPage = () => ({
  title: 'Scrubs',
  description: 'A scrub reads all disks of a pool, and repairs corrupt blocks from the other copy.',
  body: whenLoaded(loadPools(), (pools) => pools.map(poolCard)),
});
