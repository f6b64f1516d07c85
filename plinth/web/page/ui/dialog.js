// The single modal dialog. A function supplies its content, and is called again whenever the store changes.

import '../poll.js';
import { watch } from '../store.js';
import { byId, focusNear, focusPath, h, show } from './dom.js';

const dialog = /** @type {HTMLDialogElement} */ (byId('dialog'));
/** @type {(() => DialogContent) | null} */
let content = null;
/** The element that opened the dialog, and its ancestors, because an action may remove its own button. @type {Element[]} */
let opener = [];

function draw() {
  if (!content) return;

  const { title, body, buttons, dismiss = 'Close', wide } = content();
  dialog.classList.toggle('wide', Boolean(wide));
  show(
    dialog,
    h('h2', { id: 'dialog-title' }, title),
    h('div', { class: 'body', tabindex: 0, role: 'group', 'aria-labelledby': 'dialog-title', 'aria-live': 'polite' }, body),
    h('div', { class: 'buttons' }, h('button', { id: 'dismiss', key: 'dismiss', onclick: closeDialog }, dismiss), buttons),
  );
}

/** Opens the dialog with the focus on the dismiss button, which changes nothing. @param {() => DialogContent} contentOf */
export function openDialog(contentOf) {
  if (!dialog.open) opener = focusPath();

  // The fields of one form must not inherit what was typed into another.
  dialog.replaceChildren();
  content = contentOf;
  draw();

  if (!dialog.open) dialog.showModal();
  focusDismiss();
}

export const focusDismiss = () => document.getElementById('dismiss')?.focus();
export const closeDialog = () => dialog.close();

dialog.addEventListener('close', () => {
  if (dialog.open) return;

  content = null;
  show(dialog);
  if (!opener[0]?.isConnected) focusNear(opener);
});
watch(draw);
