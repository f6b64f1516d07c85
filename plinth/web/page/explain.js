// The explanation behind a state.

import * as api from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { levelOf, mark } from './marks.js';
import { changed } from './store.js';
import { inShell, note, printed, quiet } from './widgets.js';

function explain(topic) {
  let body = () => quiet(`Asking ${topic.machine}…`);
  const ask = async () => {
    body = await api.explain(topic).then(
      ({ text, command, machine }) => () => [printed(text), inShell(command, machine)],
      (failure) => () => note('bad', `There is no explanation from ${topic.machine}: ${failure.message}`),
    );
    changed();
  };
  openDialog(() => ({
    title: `${topic.name || `The ${topic.kind}`}, as ${topic.machine} sees it`,
    body: body(),
    buttons: h('button', { key: 'again', onclick: ask }, 'Ask again'),
    wide: true,
  }));
  ask();
}

/** The state of something that has a `level` and an `explain`, as a button that tells why. */
export function state(thing, subject, text) {
  const label = `${subject}: ${text}. Explain`;
  const attributes = { class: `state ${levelOf(thing.level)}`, title: 'Explain', 'aria-label': label, 'aria-haspopup': 'dialog' };
  return h('button', { ...attributes, onclick: () => explain(thing.explain) }, mark(thing.level), h('span', {}, text));
}

export const why = (topic, subject) =>
  h('button', { class: 'link', 'aria-label': `Why? ${subject}`, 'aria-haspopup': 'dialog', onclick: () => explain(topic) }, 'Why?');
