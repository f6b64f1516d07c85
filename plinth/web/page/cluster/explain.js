// The dialog that explains a state, and the buttons that open it.

import { request } from '../api.js';
import { changed } from '../store.js';
import { openDialog } from '../ui/dialog.js';
import { h } from '../ui/dom.js';
import { levelOf, mark } from '../ui/marks.js';
import { code, note, printed, quiet } from '../ui/widgets.js';

/** @type {(command: string, node?: string) => Child} */
export const inShell = (command, node) =>
  command && h('p', { class: 'shell' }, quiet(node ? `In a shell on ${node}: ` : 'In a shell: '), code(command));

/** @param {Api.Topic} topic */
function explain(topic) {
  /** @type {() => Child} */
  let body = () => quiet(`Querying ${topic.machine}…`);
  const load = async () => {
    body = await request('POST', 'explain', topic).then(
      ({ text, command, machine }) =>
        () => [printed(text), inShell(command, machine)],
      (failure) => () => note('bad', `Cannot get an explanation from ${topic.machine}: ${failure.message}`),
    );
    changed();
  };
  openDialog(() => ({
    title: `${topic.name || `The ${topic.kind === 'machine' ? 'node' : topic.kind}`}, as seen from ${topic.machine}`,
    body: body(),
    buttons: h('button', { key: 'again', onclick: load }, 'Refresh'),
    wide: true,
  }));
  load();
}

/**
 * Renders the state of an object with a `level` and an `explain` topic, as a button that opens the explanation.
 * @type {(object: Api.Explained, subject: string, text: string) => Child}
 */
export function state(object, subject, text) {
  const label = `${subject}: ${text}. Explain`;
  const attributes = { class: `state ${levelOf(object.level)}`, title: 'Explain', 'aria-label': label, 'aria-haspopup': 'dialog' };
  return h('button', { ...attributes, onclick: () => explain(object.explain) }, mark(object.level), h('span', {}, text));
}

/** @type {(topic: Api.Topic, subject: string) => Child} */
export const why = (topic, subject) =>
  h('button', { class: 'link', 'aria-label': `Why? ${subject}`, 'aria-haspopup': 'dialog', onclick: () => explain(topic) }, 'Why?');
