// The dialog that explains a state, and the buttons that open it.

import * as api from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { levelOf, mark } from './marks.js';
import { changed } from './store.js';
import { inShell, note, printed, quiet } from './widgets.js';

function explain(topic) {
  let body = () => quiet(`Querying ${topic.machine}…`);
  const load = async () => {
    body = await api.explain(topic).then(
      ({ text, command, machine }) => () => [printed(text), inShell(command, machine)],
      (failure) => () => note('bad', `Cannot get an explanation from ${topic.machine}: ${failure.message}`),
    );
    changed();
  };
  openDialog(() => ({
    title: `${topic.name || `The ${topic.kind === 'machine' ? 'host' : topic.kind}`}, as seen from ${topic.machine}`,
    body: body(),
    buttons: h('button', { key: 'again', onclick: load }, 'Refresh'),
    wide: true,
  }));
  load();
}

/** Renders the state of an object with a `level` and an `explain` topic, as a button that opens the explanation. */
export function state(object, subject, text) {
  const label = `${subject}: ${text}. Explain`;
  const attributes = { class: `state ${levelOf(object.level)}`, title: 'Explain', 'aria-label': label, 'aria-haspopup': 'dialog' };
  return h('button', { ...attributes, onclick: () => explain(object.explain) }, mark(object.level), h('span', {}, text));
}

export const why = (topic, subject) =>
  h('button', { class: 'link', 'aria-label': `Why? ${subject}`, 'aria-haspopup': 'dialog', onclick: () => explain(topic) }, 'Why?');
