// The one dialog. What it shows is a function, which is called again whenever the store changes.

import { byId, focusNear, h, show } from './dom.js';
import { watch } from './store.js';

const dialog = byId('dialog');
let content = null;
/** What opened it, and the elements around that: an action may take its own button away. */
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

/** The focus begins on the button that changes nothing. */
export function openDialog(contentOf) {
  content = contentOf;
  draw();
  if (!dialog.open) {
    opener = [];
    for (let element = document.activeElement; element; element = element.parentElement) opener.push(element);
    dialog.showModal();
  }
  focusDismiss();
}

export const focusDismiss = () => byId('dismiss')?.focus();
export const closeDialog = () => dialog.close();

dialog.addEventListener('close', () => {
  if (dialog.open) return;
  content = null;
  show(dialog);
  if (!opener[0]?.isConnected) focusNear(opener);
});
watch(draw);
