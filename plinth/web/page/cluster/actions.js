// The action dialog. It shows the daemon's plan, lets the user confirm it once, and then shows the result.

import { Failure, request } from '../api.js';
import { pollStatus, refresh } from '../poll.js';
import { changed, isAdmin, isStale, store } from '../store.js';
import { focusDismiss, openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { note, quiet, select } from '../ui/widgets.js';
import { inShell } from './explain.js';
import { outcome } from './jobs.js';

/** @typedef {{kind: string, to?: string} & Record<string, unknown>} Action */

class ActionDialog {
  choice = 0;
  error = '';
  isSent = false;
  /** @type {Api.ActionResult | null} */
  job = null;
  /** Replies can arrive out of order, and only the plan for the latest choice may be confirmed. */
  requestId = 0;
  content = () => (this.isSent && this.plan ? this.resultView(this.plan) : this.planView());

  /**
   * @param {string} title
   * @param {Action[]} choices If there are several, the user selects one by its destination.
   * @param {Api.Plan | null} plan
   */
  constructor(title, choices, plan = null) {
    this.title = title;
    this.choices = choices;
    this.plan = plan;

    if (!plan) this.prepare(0);
  }

  /** @param {number} choice */
  async prepare(choice) {
    const requestId = this.requestId + 1;
    Object.assign(this, { requestId, choice, plan: null, error: '', isSent: false, job: null });
    changed();

    const reply = await request('POST', 'plan', this.choices[choice]).then(
      (plan) => ({ plan }),
      ({ message }) => ({ error: message }),
    );
    if (this.requestId === requestId) Object.assign(this, reply);
    changed();
  }

  /** @param {Api.Plan} plan */
  async confirm({ token }) {
    if (this.isSent) return;

    this.isSent = true;
    changed();
    focusDismiss();

    try {
      this.job = await request('POST', 'confirm', { token });
    } catch (error) {
      const { status, message } = Failure.of(error);
      const unknownOutcome = `The action may or may not have started: ${message}. Check the timeline before you retry.`;
      Object.assign(this, { isSent: false, plan: null, error: status ? `Nothing was done: ${message}` : unknownOutcome });
    }

    changed();
    pollStatus();
    refresh();
  }

  /** @returns {DialogContent} */
  planView() {
    const { plan, error, choices } = this;
    const options = choices.map(({ to = '' }, number) => [String(number), to]);
    const retry = () => {
      focusDismiss();
      this.prepare(this.choice);
    };

    return {
      title: plan ? `${plan.title}?` : this.title,
      body: [
        choices.length > 1 && select('To', options, String(this.choice), (number) => this.prepare(Number(number))),
        error ? note('bad', error) : plan ? steps(plan) : h('p', {}, quiet('Preparing the plan…')),
      ],
      dismiss: 'Cancel',
      buttons: [
        plan && h('button', { id: 'agree', key: 'agree', class: 'primary', onclick: () => this.confirm(plan) }, plan.title),
        error && h('button', { key: 'again', onclick: retry }, 'Retry'),
      ],
    };
  }

  /** @type {(plan: Api.Plan) => DialogContent} */
  resultView({ title }) {
    const job = store.overview?.jobs.find(({ id }) => id === this.job?.id) ?? this.job;
    const isRunning = !job || job.state === 'running';
    const staleNote =
      isRunning && isStale() && note('unknown', `${store.session?.machine} is not responding, so the result of this action is unknown.`);
    const hint = isRunning && h('p', {}, quiet('The action continues if you close this dialog.'));

    return { title, body: [job && outcome(job), staleNote || hint], wide: job?.result.includes('\n') };
  }
}

/** @param {Api.Plan} plan */
const steps = (plan) => [
  h('h3', {}, 'What will happen'),
  h(
    'ol',
    { class: 'steps' },
    plan.steps.map((step) => h('li', {}, step)),
  ),
  plan.warnings.map((warning) => note('warn', warning)),
  inShell(plan.command),
];

/** @type {(title: string, ...choices: Action[]) => () => DialogContent} */
export const actionDialog = (title, ...choices) => new ActionDialog(title, choices).content;

/**
 * Returns null for a view-only user. While the data is stale, the button is disabled but keeps its position and focus.
 * @type {(text: string, title: string, ...choices: Action[]) => Child}
 */
export function actionButton(text, title, ...choices) {
  if (!isAdmin() || choices.length === 0) return null;

  const attributes = { class: 'action', 'aria-label': title, 'aria-haspopup': 'dialog', 'aria-disabled': isStale() && 'true' };
  return h('button', { ...attributes, onclick: () => isStale() || openDialog(actionDialog(title, ...choices)) }, `${text}…`);
}

/**
 * For a form's `submit`. If the daemon rejects the action, the form stays open with its input.
 * @type {(title: string, action: Action) => Promise<() => DialogContent>}
 */
export const planned = async (title, action) => new ActionDialog(title, [action], await request('POST', 'plan', action)).content;
