// The landing page: is the data safe, how full and how fast are the pools, and what needs doing?

import { acrossPools, currentRates, loadHealth, loadIntegrity, loadJobs, loadMirrors, loadPools, loadSchedules } from '../data.js';
import { byteRate, bytes, count, duration, names, percent, plural } from '../format.js';
import { preference, setPreference } from '../preferences.js';
import { go } from '../route.js';
import { choose, chosen, isAdmin, isStale, isSuperuser, store } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h, present } from '../ui/dom.js';
import { historyCard, speedTiles } from '../ui/graphs.js';
import { levelOf, mark } from '../ui/marks.js';
import { button, card, empty, link, quiet, select, status, whenLoaded } from '../ui/widgets.js';
import { alertTask, task } from './alerts.js';
import { newHost } from './hosts.js';
import { jobDialog, progressView } from './jobs.js';
import { otherOwner } from './other-pools.js';
import { freeBytes } from './pickers.js';
import { capacityMeter, protectionState } from './pools.js';
import { editSchedule } from './schedules.js';
import { scrubState } from './scrubs.js';
import { newVolume } from './volume-forms.js';

const ALERTS_SHOWN = 5;
const BUSIEST_SHOWN = 3;
const YEAR = 365 * 86400;

/** @typedef {{level: string, headline: string, detail?: string}} Verdict */

/** @type {(health: Api.Health) => Verdict} */
function judge({ level, alerts, pools, pending }) {
  /** @param {string} protection */
  const having = (protection) => pools.filter((pool) => pool.protection === protection).map(({ name }) => name);
  /** @param {string} kind */
  const failing = (kind) => alerts.filter((alert) => alert.kind === kind && alert.level === 'bad').map(({ pool }) => pool ?? '');
  const problems = plural(alerts.length, 'problem');

  if (having('offline').length > 0)
    return { level: 'bad', headline: 'Data is unavailable', detail: `No node serves ${names(having('offline'))}.` };
  if (failing('corruption').length > 0)
    return { level: 'bad', headline: 'Data is damaged', detail: `Some blocks of ${names(failing('corruption'))} are corrupt.` };
  if (failing('pool_full').length > 0)
    return { level: 'bad', headline: 'Out of space', detail: `Writes to ${names(failing('pool_full'))} fail if they need new space.` };
  if (having('degraded').length > 0) {
    const detail = `The volumes of ${names(having('degraded'))} are available, but another failure could take them offline.`;
    return { level: level === 'bad' ? 'bad' : 'warn', headline: 'Redundancy is reduced', detail };
  }
  if (level !== 'ok') return { level, headline: `${problems} ${alerts.length === 1 ? 'needs' : 'need'} attention` };
  if (pending.length > 0) return { level: 'unknown', headline: 'Checking…', detail: `Waiting for ${names(pending)}.` };
  if (having('single').length > 0) {
    return {
      level: 'info',
      headline: 'No problems, but no redundancy',
      detail: `Plinth keeps only one copy of ${names(having('single'))}, on one node.`,
    };
  }

  const isRedundant = pools.length > 0 && having('redundant').length === pools.length;
  return isRedundant
    ? { level, headline: 'Your data is safe', detail: 'Every pool has two copies in sync, on separate nodes.' }
    : { level, headline: 'No problems' };
}

/** The overall state. Old data never counts as healthy. @returns {Verdict} */
export function verdict() {
  const { data, error } = loadHealth();
  if (!error && !isStale()) return data ? judge(data) : { level: 'unknown', headline: 'Loading…' };

  return {
    level: 'unknown',
    headline: 'The current state is unknown',
    detail: data ? `Last known state: ${judge(data).headline}.` : error?.message,
  };
}

function banner() {
  const { level, headline, detail } = verdict();
  const nodes = isStale() ? [] : (store.overview?.machines ?? []);
  const chips = nodes.map((node) => h('li', { key: node.name }, status(node.level, node.name)));

  return h(
    'section',
    { id: 'health', class: `banner ${levelOf(level)}`, 'aria-labelledby': 'headline' },
    h('div', { class: 'head' }, mark(level), h('div', {}, h('h2', { id: 'headline' }, headline), h('p', { class: 'quiet' }, detail))),
    h('ul', { class: 'nodes', 'aria-label': 'Nodes' }, chips),
  );
}

/** @param {Api.Pool} pool */
function poolProtection({ name, node, usage }) {
  const integrity = usage && loadIntegrity(name).data;
  const schedules = usage && loadSchedules(name).data;
  const mirrors = usage && loadMirrors(name).data;
  const late = mirrors?.filter(({ problem }) => problem).length;
  const failing = schedules?.filter(({ error }) => error).length || undefined;

  const lines = [
    protectionState(name),
    integrity && scrubState(integrity),
    failing && status('warn', `${plural(failing, 'schedule')} failing`),
    usage &&
      schedules &&
      !failing &&
      status(
        schedules.length > 0 ? 'ok' : 'info',
        `${plural(usage.snapshots, 'snapshot')}, ${schedules.length > 0 ? plural(schedules.length, 'schedule') : 'no schedule'}`,
      ),
    mirrors &&
      mirrors.length > 0 &&
      (late ? status('warn', `${plural(late, 'mirror')} with a problem`) : status('ok', plural(mirrors.length, 'mirror'))),
  ];
  const head = h('h3', {}, link(name, 'pools', name), node && quiet(`on ${node}`));
  return h(
    'div',
    { class: 'pool', key: name },
    head,
    h(
      'ul',
      {},
      present(lines).map((line) => h('li', {}, line)),
    ),
  );
}

/** @param {Api.Usage} usage */
function forecast({ growth_bytes_per_day: growth, full_in_seconds: seconds }) {
  if (typeof growth !== 'number') return 'Its growth is known after 6 hours.';
  if (typeof seconds !== 'number') return 'It is not growing.';

  return `It grows by ${bytes(growth)} a day, and will be full in ${seconds < YEAR ? `about ${duration(seconds)}` : 'more than a year'}.`;
}

/** @param {Api.Pool} pool */
function poolCapacity({ name, usage }) {
  if (!usage) return h('div', { class: 'pool', key: name }, h('h3', {}, link(name, 'pools', name), quiet('offline')));

  const { used_bytes, size_bytes, reserved_bytes, provisioned_bytes, volumes } = usage;
  const reserved = reserved_bytes > 0 ? ` · ${bytes(reserved_bytes)} reserved` : '';
  return h(
    'div',
    { class: 'pool', key: name },
    h('h3', {}, link(name, 'pools', name), quiet(`${percent(used_bytes / size_bytes)} used`)),
    h('p', {}, h('b', { class: 'figure' }, `${bytes(freeBytes(usage))} free`), quiet(` of ${bytes(size_bytes)}`)),
    capacityMeter(name, usage),
    h(
      'p',
      { class: 'quiet' },
      `${bytes(used_bytes)} used${reserved} · ${bytes(provisioned_bytes)} provisioned in ${plural(volumes, 'volume')}`,
    ),
    h('p', { class: 'quiet' }, forecast(usage)),
  );
}

/** @param {Api.Pool[]} pools */
function performanceCard(pools) {
  const readings = pools.filter(({ usage }) => usage).map(({ name }) => ({ pool: name, rates: currentRates(name) }));
  const isKnown = readings.length > 0 && readings.every(({ rates }) => rates);
  const volumes = readings.flatMap(({ pool, rates }) => [...(rates ?? [])].map(([name, one]) => ({ pool, name, ...one })));

  const busiest = volumes
    .filter(({ ops }) => ops > 0)
    .sort((a, b) => b.ops - a.ops)
    .slice(0, BUSIEST_SHOWN);
  const lines = busiest.map((one) =>
    h(
      'li',
      { key: `${one.pool}/${one.name}` },
      link(one.name, 'volumes', one.pool, one.name),
      quiet(`${count(one.ops)} IOPS · ${byteRate(one.bytes)}`),
    ),
  );

  return card(
    { id: 'performance', title: 'Performance', summary: 'now' },
    h('dl', { class: 'tiles' }, speedTiles(isKnown ? volumes : undefined)),
    lines.length > 0
      ? h('ul', { class: 'busiest', 'aria-label': 'Busiest volumes' }, lines)
      : isKnown && empty('No volume is reading or writing.'),
  );
}

/** The next step in setting up. @param {Api.Pool[]} pools */
function suggestion(pools) {
  /** @type {(text: string, label: string, open: () => unknown) => Child} */
  const suggest = (text, label, open) => task('info', text, button(label, open), label);
  const usages = present(pools.map(({ usage }) => usage));

  if (pools.length === 0) {
    const text = 'There is no pool yet. A pool turns disks into volumes for your hosts.';
    return isSuperuser()
      ? suggest(text, 'Create a pool', () => go('setup'))
      : task('info', `${text} Only a superuser can create one.`, null, 'pool');
  }
  if (!isAdmin() || usages.length < pools.length) return null;
  if (usages.every(({ hosts }) => hosts === 0)) return suggest('Add the first host that will use the storage.', 'New host', newHost);
  if (usages.every(({ volumes }) => volumes === 0))
    return suggest('Create the first volume, and map it to a host.', 'New volume', newVolume);

  if (preference('schedule-hint') === 'dismissed' || acrossPools(loadSchedules).data?.length !== 0) return null;

  const buttons = [button('New schedule', () => editSchedule({})), button('Dismiss', () => setPreference('schedule-hint', 'dismissed'))];
  return task('info', 'No snapshots are scheduled. They let you undo mistakes on your hosts.', buttons, 'schedule');
}

/** @param {Api.Pool[]} pools */
function tasksCard(pools) {
  const alerts = loadHealth().data?.alerts ?? [];
  const jobs = loadJobs().data?.items.filter(({ state }) => state === 'running') ?? [];

  // The nodes also warn of the symptoms of a disk's problem, but only the pool's alert leads to the remedy.
  const hasDiskAlert = alerts.some(({ kind }) => kind === 'disk_failed' || kind === 'disk_syncing');
  const shown = alerts.filter(({ pool, level }) => !hasDiskAlert || pool || level === 'bad').slice(0, ALERTS_SHOWN);

  const items = present([
    ...shown.map(alertTask),
    ...jobs.map((job) =>
      task(
        'info',
        [h('p', {}, job.title), progressView(job)],
        button('Details', () => openDialog(jobDialog(job))),
        job.id,
      ),
    ),
    alerts.length === 0 && jobs.length === 0 && suggestion(pools),
  ]);

  const tools = alerts.length > shown.length && link(`All ${alerts.length} alerts`, 'alerts');
  return items.length > 0 && card({ id: 'tasks', title: 'To do', tools }, h('ul', { class: 'tasks' }, items));
}

/** @param {Api.Pool[]} pools */
function poolCards(pools) {
  const own = pools.filter((pool) => !otherOwner(pool));
  const name = (own.find((pool) => pool.name === chosen('history pool', '')) ?? own.at(0))?.name;
  const picker =
    name &&
    own.length > 1 &&
    select(
      'Pool',
      own.map((pool) => [pool.name, pool.name]),
      name,
      (pool) => choose('history pool', pool),
    );

  return [
    h(
      'div',
      { class: 'thirds' },
      card({ id: 'protection', title: 'Protection' }, pools.map(poolProtection)),
      card({ id: 'capacity', title: 'Capacity' }, pools.map(poolCapacity)),
      performanceCard(pools),
    ),
    name && historyCard('pool', name, picker),
  ];
}

/** A cluster without pools may still serve targets and file systems. */
function clusterCard() {
  if (!store.overview) return null;

  const { services, targets, replicas, file_systems } = store.overview;
  const counts = Object.entries({ service: services, target: targets, replica: replicas, 'file system': file_systems });
  const parts = counts.filter(([, list]) => list.length > 0).map(([noun, list]) => plural(list.length, noun));

  return (
    parts.length > 0 && card({ id: 'other', title: 'Cluster', tools: link('Show the cluster', 'cluster') }, empty(`${parts.join(', ')}.`))
  );
}

/** @returns {Page} */
export const dashboardPage = () => ({
  title: 'Dashboard',
  tools: isAdmin() && Boolean(loadPools().data?.length) && button('New volume', newVolume, 'primary'),
  body: [banner(), whenLoaded(loadPools(), (pools) => [tasksCard(pools), pools.length > 0 ? poolCards(pools) : clusterCard()])],
});
