// The wizard that creates a pool, or gives one a second node.

import { Failure, path } from '../api.js';
import { loadNodes } from '../data.js';
import { sentence } from '../format.js';
import { lacksRecoveryKey, newRecoveryKey } from '../pages/encryption.js';
import { IGNORE_CHECKS_FIELD, followJob, hasFailedCheck, previewView, send } from '../pages/jobs.js';
import { load, refresh } from '../poll.js';
import { go, href } from '../route.js';
import { PAGE_CHOICES, changed, remembered } from '../store.js';
import { h, present } from '../ui/dom.js';
import { Values, drawField } from '../ui/fields.js';
import { button, card, note, properties, whenLoaded } from '../ui/widgets.js';
import { saveWizard, savedWizard } from './saved.js';
import { Draft, STEPS } from './steps.js';

/** @typedef {import('./steps.js').Step} Step */

class Wizard {
  /** The current step. The review follows the draft's steps. */
  position = 0;
  isBusy = false;
  failure = '';
  ignoresChecks = false;
  /** After a reload during the job, the draft is empty, so going back starts at the first step. */
  isResumedJob = false;
  /** @type {Map<Step, Values>} */
  answers = new Map();
  /** @type {Api.Job | null} */
  preview = null;
  /** @type {Api.Job | null} */
  job = null;

  /** @param {Draft} draft */
  constructor(draft) {
    this.draft = draft;
  }

  save() {
    /** @type {import('./saved.js').SavedWizard['answers']} */
    const answers = {};
    for (const [{ title }, { entries }] of this.answers) answers[title] = [...entries].map(([name, value]) => [name, String(value)]);

    saveWizard({ answers, position: this.position, job: this.job });
  }

  /** Submits the answers from before a reload again, so that they are checked against the nodes as they are now. @param {import('./saved.js').SavedWizard} saved */
  async resume({ answers, position, job }) {
    for (const step of STEPS.filter(({ title }) => Object.hasOwn(answers, title))) this.answers.set(step, Values.from(answers[step.title]));

    // The job has changed the nodes, so the answers would no longer pass.
    if (job) {
      Object.assign(this, { job, position: this.draft.steps.length + 1, isResumedJob: true });
      return;
    }

    while (this.position < Math.min(position, this.draft.steps.length)) {
      const step = this.draft.steps[this.position];
      const values = this.answers.get(step) ?? new Values();

      // The user must agree again before data is destroyed.
      if (values.flag('overwrite')) return;
      await this.advance(step, values);
    }
  }

  /** Runs one request at a time, and shows its failure. @param {() => Promise<unknown>} work */
  async attempt(work) {
    if (this.isBusy) return;

    const { position } = this;
    Object.assign(this, { isBusy: true, failure: '' });
    changed();

    try {
      await work();
    } catch (error) {
      this.failure = sentence(Failure.of(error).message);
    }

    this.isBusy = false;
    this.save();
    changed();
    if (position !== this.position) document.getElementById('step-title')?.focus();
  }

  async check() {
    this.preview = null;
    this.preview = await send(this.draft.procedure, 'dry_run=true', this.ignoresChecks);
  }

  /** @type {(step: Step, values: Values) => Promise<void>} */
  async advance(step, values) {
    this.answers.set(step, values);
    await step.save(this.draft, values);

    this.ignoresChecks = false;
    if (this.position + 1 === this.draft.steps.length) await this.check();
    this.position += 1;
  }

  async start() {
    this.job = await send(this.draft.procedure, 'confirm=true', this.ignoresChecks);
    this.position += 1;
    refresh();
  }

  /** @param {Child[]} buttons */
  footer(...buttons) {
    const back = () =>
      this.attempt(async () =>
        Object.assign(this, { position: this.isResumedJob ? 0 : this.position - 1, job: null, isResumedJob: false }),
      );

    return [
      this.failure && h('div', { role: 'alert' }, note('bad', this.failure)),
      h(
        'div',
        { class: 'buttons' },
        this.position > 0 && button('Back', back),
        this.isBusy && h('span', { class: 'meter' }, h('span', { class: 'spinner' }), 'Checking…'),
        buttons,
      ),
    ];
  }

  /** @param {Step} step */
  questionView(step) {
    const values = this.answers.get(step);
    /** @param {Field} field A field, which gets the user's earlier answer. */
    const restore = (field) => {
      if (!values || field.type === 'checkbox') return field;
      return { ...field, value: field.type === 'checkboxes' ? values.list(field.name) : values.raw(field.name) };
    };

    /** @param {Event} event */
    const valuesOf = ({ currentTarget }) => new Values(/** @type {HTMLFormElement} */ (currentTarget));
    /** @param {Event} event */
    const oninput = (event) => {
      this.answers.set(step, valuesOf(event));
      this.save();
      changed();
    };
    /** @param {Event} event */
    const onsubmit = (event) => {
      event.preventDefault();
      this.attempt(() => this.advance(step, valuesOf(event)));
    };

    const fields = present(step.fields(this.draft, values ?? new Values())).map((field) => drawField(restore(field), values));
    const next = h('button', { id: 'next', key: 'next', class: 'primary', 'aria-disabled': this.isBusy && 'true' }, 'Next');
    return h(
      'form',
      { key: step.title, class: 'fields', oninput, onsubmit },
      h('div', { class: 'intro' }, step.intro(this.draft)),
      fields,
      this.footer(next),
    );
  }

  reviewView() {
    const { preview, draft } = this;
    const onchange = () => {
      this.ignoresChecks = !this.ignoresChecks;
      this.attempt(() => this.check());
    };

    const canIgnore = this.ignoresChecks || (preview && hasFailedCheck(preview));
    const isReady = preview && !preview.error;
    return h(
      'div',
      { key: 'review', class: 'fields' },
      properties(draft.summary),
      preview && [
        isReady && preview.findings.length === 0 && note('ok', 'All checks of the nodes and networks have passed.'),
        previewView(preview),
      ],
      canIgnore && drawField({ ...IGNORE_CHECKS_FIELD, value: this.ignoresChecks, attributes: { onchange, disabled: this.isBusy } }),
      this.footer(
        button('Check again', () => this.attempt(() => this.check())),
        isReady && button(draft.existing ? 'Add the node' : 'Create the pool', () => this.attempt(() => this.start()), 'primary'),
      ),
    );
  }

  /** @param {Api.Job} started */
  progressView(started) {
    const { job, view } = followJob(started);
    const isDone = job.state === 'done';

    return h(
      'div',
      { key: 'progress', class: 'fields', 'aria-live': 'polite' },
      isDone ? this.resultView(job, view) : [view, job.state !== 'running' && this.footer()],
    );
  }

  /**
   * The user must ask for the recovery key. If it appeared while nobody watches, the pool would have a key that nobody knows, and no warning.
   * @type {(job: Api.Job, view: Child) => Child}
   */
  resultView(job, view) {
    /** @type {Loaded<Api.Pool>} */
    const { data: pool } = job.pool ? load(path`pools/${job.pool}`) : {};
    if (pool && lacksRecoveryKey(pool)) {
      const create = button('Create the recovery key', () => newRecoveryKey(pool), 'primary');
      return [note('warn', 'One step remains: create the recovery key, and store it.'), view, h('div', { class: 'buttons' }, create)];
    }

    const result = this.draft.existing
      ? 'The pool can fail over once its data has been copied.'
      : 'The pool is ready. Next, add a host and give it a volume.';
    const leave = button('Go to the dashboard', () => go('dashboard'), 'primary');
    return [note('ok', result), view, h('div', { class: 'buttons' }, leave)];
  }

  view() {
    const { steps } = this.draft;
    const titles = [...steps.map(({ title }) => title), 'Review', 'Finish'];
    const items = titles.map((title, index) =>
      h(
        'li',
        { key: title, class: index < this.position && 'passed', 'aria-current': index === this.position && 'step' },
        h('span', {}, title),
      ),
    );

    const step = steps.at(this.position);
    const body = this.job ? this.progressView(this.job) : step ? this.questionView(step) : this.reviewView();
    return card(
      { id: 'wizard' },
      h('ol', { class: 'stepper' }, items),
      h('h2', { id: 'step-title', tabindex: -1 }, titles[this.position]),
      body,
    );
  }
}

/** @param {Draft} draft */
function openWizard(draft) {
  const wizard = new Wizard(draft);
  const saved = savedWizard();

  // This runs while the page is drawn, and an attempt draws it again.
  if (saved) queueMicrotask(() => wizard.attempt(() => wizard.resume(saved)));
  return wizard;
}

/** @type {(existing?: Api.Pool) => Child} */
const wizardView = (existing) =>
  whenLoaded(loadNodes(), (nodes) => {
    const wizard = remembered(`${PAGE_CHOICES}wizard`, () => openWizard(new Draft(nodes, existing)));

    // Show disks that were installed meanwhile, but keep the reviewed summary as it is.
    if (wizard.position < wizard.draft.steps.length) wizard.draft.nodes = nodes;
    return wizard.view();
  });

/** @type {(existing?: string) => Page} */
export function wizardPage(existing) {
  const body = existing ? whenLoaded(load(path`pools/${existing}`), wizardView) : wizardView();
  return { title: existing ? `Add a second node to ${existing}` : 'Create a pool', parent: ['Pools', href('pools')], body };
}
