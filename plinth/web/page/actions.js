// The action dialog. It shows the daemon's plan, lets the user confirm it once, and then shows the result.

import * as api from './api.js';
import { focusDismiss, openDialog } from './dialog.js';
import { h } from './dom.js';
import { outcome } from './jobs.js';
import { refresh } from './poll.js';
import { changed, isStale, store } from './store.js';
import { inShell, note, quiet, select } from './widgets.js';

class ActionDialog {
  /** Each choice is `[label, action]`. If there are several, the user selects one. */
  constructor(title, choices, plan) {
    Object.assign(this, { title, choices, plan });
    this.content = () => (this.sent ? this.resultView() : this.planView());
    if (!plan) this.prepare(0);
  }

  async prepare(choice) {
    // Replies can arrive out of order, and only the plan for the latest choice may be confirmed.
    const requestId = Symbol('request');
    Object.assign(this, { requestId, choice, plan: null, error: null, sent: false, job: null });
    changed();
    const reply = await api.plan(this.choices[choice][1]).then((plan) => ({ plan }), ({ message }) => ({ error: message }));
    if (this.requestId === requestId) Object.assign(this, reply);
    changed();
  }

  async confirm() {
    if (this.sent) return;
    this.sent = true;
    changed();
    focusDismiss();
    try {
      this.job = await api.confirm(this.plan.token);
    } catch ({ status, message }) {
      const unknownOutcome = `The action may or may not have started: ${message}. Check the timeline before you retry.`;
      Object.assign(this, { sent: false, plan: null, error: status ? `Nothing was done: ${message}` : unknownOutcome });
    }
    refresh();
    changed();
  }

  planView() {
    const { plan, error, choices } = this;
    const options = choices.map(([text], number) => [String(number), text]);
    const retry = () => {
      focusDismiss();
      this.prepare(this.choice ?? 0);
    };
    return {
      title: plan ? `${plan.title}?` : this.title,
      body: [
        choices.length > 1 && select('To', options, String(this.choice ?? 0), (number) => this.prepare(Number(number))),
        error ? note('bad', error) : plan ? steps(plan) : h('p', {}, quiet('Preparing the plan…')),
      ],
      dismiss: 'Cancel',
      buttons: [
        plan && h('button', { id: 'agree', key: 'agree', class: 'primary', onclick: () => this.confirm() }, plan.title),
        error && h('button', { key: 'again', onclick: retry }, 'Retry'),
      ],
    };
  }

  resultView() {
    const job = store.overview?.jobs.find(({ id }) => id === this.job?.id) ?? this.job;
    const running = !job || job.state === 'running';
    const staleNote = running && isStale() && note('unknown', `${store.session.machine} is not responding, so the result of this action is unknown.`);
    const hint = running && h('p', {}, quiet('The action continues if you close this dialog.'));
    return { title: this.plan.title, body: [job && outcome(job), staleNote || hint], wide: job?.result.includes('\n') };
  }
}

const steps = (plan) => [
  h('h3', {}, 'What will happen'),
  h('ol', { class: 'steps' }, plan.steps.map((step) => h('li', {}, step))),
  plan.warnings.map((warning) => note('warn', warning)),
  plan.command && inShell(plan.command),
];

/** Returns null for a view-only user. While the data is stale, the button is disabled but keeps its position and focus. */
export function actionButton(text, title, ...choices) {
  if (store.session.view_only || choices.length === 0) return null;
  const attributes = { class: 'action', 'aria-label': title, 'aria-haspopup': 'dialog', 'aria-disabled': isStale() && 'true' };
  return h('button', { ...attributes, onclick: () => isStale() || openDialog(new ActionDialog(title, choices).content) }, `${text}…`);
}

/** For a form's `submit`. If the daemon rejects the action, the form stays open with its input. */
export const planned = async (title, action) => new ActionDialog(title, [[title, action]], await api.plan(action)).content;
