// Dark or light: as the system says, unless the user has said otherwise.

import { h } from './dom.js';
import { changed } from './store.js';

const KEY = 'plinth-theme';
const system = matchMedia('(prefers-color-scheme: dark)');
const root = document.documentElement;

/** A browser may refuse to keep anything: the choice then lasts as long as the page. */
function kept(use) {
  try {
    return use(localStorage);
  } catch {
    return null;
  }
}

const ofSystem = () => (system.matches ? 'dark' : 'light');

/** Who goes back to the system's theme follows the system again. */
function set(theme) {
  root.dataset.theme = theme === ofSystem() ? '' : theme;
  kept((storage) => storage.setItem(KEY, root.dataset.theme));
  changed();
}

export function themeButton() {
  const other = (root.dataset.theme || ofSystem()) === 'dark' ? 'light' : 'dark';
  const text = other === 'dark' ? 'Dark' : 'Light';
  return h('button', { key: 'theme', 'aria-label': `${text} theme`, onclick: () => set(other) }, text);
}

root.dataset.theme = kept((storage) => storage.getItem(KEY)) ?? '';
system.addEventListener('change', changed);
