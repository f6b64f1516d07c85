// Long operations: their preview, their progress, and the page that lists them.

import { path, request } from '../api.js';
import { loadJobs } from '../data.js';
import { dateTime, duration, names, percent, plural, sentence } from '../format.js';
import { loadWith, refresh } from '../poll.js';
import { href, webUiUrl } from '../route.js';
import { isStale, store } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { openForm } from '../ui/form.js';
import { mark } from '../ui/marks.js';
import { message } from '../ui/message.js';
import { dataTable } from '../ui/table.js';
import { button, card, fold, meter, note, quiet, status, whenLoaded } from '../ui/widgets.js';

/** @typedef {{method?: 'POST' | 'DELETE', path: string, body?: object}} Procedure */

const STEPS_UNFOLDED_MAX = 8;

/** @type {Record<string, string>} */
const JOB_LEVELS = { running: 'info', done: 'ok', failed: 'bad', interrupted: 'warn' };
/** @type {Record<string, string>} */
const FINDING_LEVELS = { error: 'bad', warning: 'warn', note: 'info' };

/** @type {Field} */
export const IGNORE_CHECKS_FIELD = { name: 'ignore_checks', label: 'Continue although a check has failed', type: 'checkbox' };

/** @type {(procedure: Procedure, query: string, ignoresChecks?: boolean) => Promise<Api.Job>} */
export const send = ({ method = 'POST', path: target, body = {} }, query, ignoresChecks = false) =>
  request(method, `${target}?${query}${ignoresChecks ? '&ignore_checks=true' : ''}`, method === 'POST' ? body : undefined);

/** @param {Api.Job} job */
export const hasFailedCheck = ({ findings }) => findings.some(({ severity }) => severity === 'error');

/** The findings of `plinth doctor`, each with its fix. Identical findings of several nodes are merged. @param {Api.Finding[]} findings */
export function findingList(findings) {
  const groups = Map.groupBy(findings, ({ severity, problem, fix }) => JSON.stringify([severity, problem, fix]));
  const items = [...groups.values()].map((same) => {
    const [{ severity, problem, fix }] = same;
    const nodes = same.flatMap(({ node }) => node || []);
    const heading = h('p', {}, nodes.length > 0 && h('b', {}, `${nodes.join(', ')}: `), problem);

    return h('li', {}, mark(FINDING_LEVELS[severity]), h('div', {}, heading, fix && h('p', { class: 'quiet' }, message(sentence(fix)))));
  });

  return items.length > 0 && h('ul', { class: 'findings' }, items);
}

/** @param {Api.Job} job */
function stepList({ steps }) {
  const items = steps.map(({ node, text }) => h('li', {}, sentence(text), node && quiet(` · ${node}`)));
  const list = h('ol', { class: 'steps' }, items);

  return steps.length > STEPS_UNFOLDED_MAX ? fold('steps', plural(steps.length, 'step'), () => list) : list;
}

/** What a dry run has found. @param {Api.Job} job */
export const previewView = (job) => [
  job.findings.length > 0 && [h('h3', {}, 'Checks'), findingList(job.findings)],
  job.steps.length > 0 && [h('h3', {}, 'What will happen'), stepList(job)],
  [...job.warnings, ...job.questions].map((text) => note('warn', sentence(text))),
  job.error && note('bad', sentence(job.error.message)),
];

/** @param {Api.Job} job */
export function progressView({ state, title, progress }) {
  if (state !== 'running') return status(JOB_LEVELS[state], state);

  const text = sentence(progress?.text ?? 'starting');
  if (typeof progress?.ratio === 'number') return meter(progress.ratio, title, `${text}: ${percent(progress.ratio)}`);
  return h('span', { class: 'meter' }, h('span', { class: 'spinner' }), h('span', {}, text));
}

/** Returns the request for a job's state. When the job ends, all other data is refreshed. @param {Api.Job} job */
const jobPoll = (job) => async () => {
  if (job.state !== 'running') return job;

  job = await request('GET', path`jobs/${job.id}`);
  if (job.state !== 'running') refresh();
  return job;
};

/** A job may remove the floating address that the browser uses. @param {Api.Job} job */
function lostContactNote(job) {
  if (job.operation === 'shut_down_cluster') return note('info', 'This node no longer admits users, as expected after a shutdown.');

  const node = store.overview?.machines.find(({ name }) => name === job.node);
  const url = node && webUiUrl(node);
  const hint = url && [' If the job has removed this address, continue at ', h('a', { href: url + href('jobs') }, job.node), '.'];

  return note('unknown', "There is no reply, so the job's current state is unknown. Retrying.", hint);
}

/** Follows a job until it ends. A node that fails over may not reply for a while. @param {Api.Job} started */
export function followJob(started) {
  /** @type {Loaded<Api.Job>} */
  const { data: job = started, error } = started.state === 'running' ? loadWith(`job ${started.id}`, jobPoll(started), 1000) : {};

  const view = [
    h('p', { class: 'outcome' }, progressView(job)),
    job.state === 'running' && (Boolean(error) || isStale()) && lostContactNote(job),
    job.error && note('bad', sentence(job.error.message)),
    job.warnings.map((text) => note('warn', sentence(text))),
    job.state === 'failed' && findingList(job.findings),
    stepList(job),
    h(
      'p',
      { class: 'quiet' },
      `Started ${dateTime(job.started)} on ${job.node} by ${job.caller}.`,
      job.state === 'running' && ' It continues if you leave.',
    ),
  ];
  return { job, view };
}

/** @type {(job: Api.Job) => () => DialogContent} */
export const jobDialog = (job) => () => ({ title: job.title, body: followJob(job).view });

/**
 * For a form's `submit`. Previews a procedure, and runs it once the user has confirmed. If it is refused, the form stays open with its input.
 * @type {(procedure: Procedure, action: string, summary?: Child) => Promise<void>}
 */
export async function previewAndRun(procedure, action, summary) {
  const preview = await send(procedure, 'dry_run=true');
  if (preview.error && !hasFailedCheck(preview)) throw new Error(preview.error.message);

  openForm({
    title: `${preview.title}?`,
    action,
    danger: preview.questions.length > 0,
    intro: () => [summary, previewView(preview)],
    fields: () => [hasFailedCheck(preview) && { ...IGNORE_CHECKS_FIELD, required: true }],
    async submit() {
      if (!preview.error) return jobDialog(await send(procedure, 'confirm=true'));

      // The failed check has ended the preview early, so the user has not seen the daemon's questions yet.
      const complete = await send(procedure, 'dry_run=true', true);
      if (complete.error) throw new Error(complete.error.message);

      const submit = () => send(procedure, 'confirm=true', true).then(jobDialog);
      return openForm({ title: `${complete.title}?`, action, danger: true, intro: () => [summary, previewView(complete)], submit });
    },
  });
}

/** @returns {Page} */
export function jobsPage() {
  const body = whenLoaded(loadJobs(), ({ items, unreachable }) => [
    unreachable.length > 0 && note('warn', `The jobs of ${names(unreachable)} are missing, because there was no reply.`),
    dataTable({
      noun: 'jobs',
      rows: items,
      keyOf: (job) => job.id,
      order: { title: 'Started', descending: true },
      columns: [
        { title: 'Job', value: (job) => job.title, cell: (job) => button(job.title, () => openDialog(jobDialog(job)), 'link') },
        { title: 'State', value: (job) => job.state, cell: progressView },
        { title: 'Started', value: (job) => dateTime(job.started), secondary: true },
        {
          title: 'Duration',
          value: (job) => job.finished && job.finished - job.started,
          cell: (job) => duration(job.finished && job.finished - job.started),
          numeric: true,
          secondary: true,
        },
        { title: 'Node', value: (job) => job.node, secondary: true },
        { title: 'Started by', value: (job) => job.caller, secondary: true },
      ],
      empty: 'No jobs yet.',
    }),
  ]);

  return { title: 'Jobs', description: 'Long operations on pools, disks, shares and mirrors.', body: card({ id: 'job-list' }, body) };
}
