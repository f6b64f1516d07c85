// The actions that were confirmed on this node, and their results.

import { clock, day } from '../format.js';
import { store } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { mark } from '../ui/marks.js';
import { printed, quiet, status } from '../ui/widgets.js';

const SHOWN_MAX = 5;

/** @type {Record<string, string>} */
const LEVELS = { done: 'ok', failed: 'bad' };

/** @param {Api.ActionResult} job */
export const outcome = (job) => [
  h(
    'p',
    { class: 'outcome' },
    status(LEVELS[job.state], job.state),
    quiet(` · requested by ${job.user}, ${day(job.at_ms)} ${clock(job.at_ms)}`),
  ),
  job.result && (job.result.trim().includes('\n') ? printed(job.result) : h('p', {}, job.result)),
];

/** @param {Api.ActionResult} job */
function line(job) {
  const now = () => store.overview?.jobs.find(({ id }) => id === job.id) ?? job;
  const onclick = () => openDialog(() => ({ title: job.title, body: outcome(now()), wide: true }));
  const title = h('button', { class: 'link', 'aria-haspopup': 'dialog', onclick }, job.title);
  return h(
    'li',
    { key: job.id },
    h('time', {}, clock(job.at_ms)),
    mark(LEVELS[job.state]),
    h('span', {}, title, ' ', quiet(`· ${job.state}, ${job.user}`)),
  );
}

/** @type {Section} */
export const jobs = {
  id: 'jobs',
  title: 'Recent actions',
  entries: (overview) => overview.jobs,
  draw: (overview) => h('ol', { class: 'events' }, overview.jobs.slice(0, SHOWN_MAX).map(line)),
};
