// An action: the daemon says what would happen, the user agrees once, and the dialog tells how it ends.

import * as api from './api.js';
import { focusDismiss, openDialog } from './dialog.js';
import { h } from './dom.js';
import { outcome } from './jobs.js';
import { refresh } from './poll.js';
import { changed, isStale, known } from './store.js';
import { inShell, note, quiet, select } from './widgets.js';

class Question {
  /** `choices` are `[text, action]`: the user selects among several. */
  constructor(title, choices) {
    Object.assign(this, { title, choices });
    openDialog(() => (this.sent ? this.told() : this.asked()));
    this.prepare(0);
  }

  async prepare(choice) {
    // Only the plan of the last choice may be agreed to, in whatever order the answers come.
    const turn = Symbol('turn');
    Object.assign(this, { turn, choice, plan: null, refusal: null, sent: false, job: null });
    changed();
    const answer = await api.plan(this.choices[choice][1]).then((plan) => ({ plan }), ({ message }) => ({ refusal: message }));
    if (this.turn === turn) Object.assign(this, answer);
    changed();
  }

  async agree() {
    if (this.sent) return;
    this.sent = true;
    changed();
    focusDismiss();
    try {
      this.job = await api.confirm(this.plan.token);
    } catch ({ status, message }) {
      const unsure = `It is not known whether this was begun: ${message}. Look at the timeline before you try again.`;
      Object.assign(this, { sent: false, plan: null, refusal: status ? `Nothing was done: ${message}` : unsure });
    }
    refresh();
    changed();
  }

  asked() {
    const { plan, refusal, choices } = this;
    const options = choices.map(([text], number) => [String(number), text]);
    const again = () => {
      focusDismiss();
      this.prepare(this.choice ?? 0);
    };
    return {
      title: plan ? `${plan.title}?` : this.title,
      body: [
        choices.length > 1 && select('To', options, String(this.choice ?? 0), (number) => this.prepare(Number(number))),
        refusal ? note('bad', refusal) : plan ? steps(plan) : h('p', {}, quiet('Finding out what would happen…')),
      ],
      dismiss: 'Cancel',
      buttons: [
        plan && h('button', { id: 'agree', key: 'agree', class: 'primary', onclick: () => this.agree() }, plan.title),
        refusal && h('button', { key: 'again', onclick: again }, 'Ask again'),
      ],
    };
  }

  told() {
    const job = known.overview?.jobs.find(({ id }) => id === this.job?.id) ?? this.job;
    const running = !job || job.state === 'running';
    const lost = running && isStale() && note('unknown', `${known.session.machine} does not answer: how this ends is not known.`);
    const patience = running && h('p', {}, quiet('It goes on if you close this.'));
    return { title: this.plan.title, body: [job && outcome(job), lost || patience], wide: job?.result.includes('\n') };
  }
}

const steps = (plan) => [
  h('h3', {}, 'What will happen'),
  h('ol', { class: 'steps' }, plan.steps.map((step) => h('li', {}, step))),
  plan.warnings.map((warning) => note('warn', warning)),
  inShell(plan.command),
];

/** Nothing for a user who may only look. While the page is stale the button keeps its place and the focus, and does nothing. */
export function actionButton(text, title, ...choices) {
  if (known.session.view_only || choices.length === 0) return null;
  const attributes = { class: 'action', 'aria-label': title, 'aria-haspopup': 'dialog', 'aria-disabled': isStale() && 'true' };
  return h('button', { ...attributes, onclick: () => isStale() || new Question(title, choices) }, `${text}…`);
}
