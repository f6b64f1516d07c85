// The dark or light theme. It follows the system unless the user overrides it.

import { h } from './dom.js';
import { changed } from './store.js';

const KEY = 'plinth-theme';
const system = matchMedia('(prefers-color-scheme: dark)');
const root = document.documentElement;

/** If the browser denies access to local storage, the choice lasts only until the page is reloaded. */
function withStorage(use) {
  try {
    return use(localStorage);
  } catch {
    return null;
  }
}

const systemTheme = () => (system.matches ? 'dark' : 'light');

/** Selecting the system's theme removes the override. */
function set(theme) {
  root.dataset.theme = theme === systemTheme() ? '' : theme;
  withStorage((storage) => storage.setItem(KEY, root.dataset.theme));
  changed();
}

export function themeButton() {
  const other = (root.dataset.theme || systemTheme()) === 'dark' ? 'light' : 'dark';
  const text = other === 'dark' ? 'Dark' : 'Light';
  return h('button', { key: 'theme', 'aria-label': `${text} theme`, onclick: () => set(other) }, text);
}

root.dataset.theme = withStorage((storage) => storage.getItem(KEY)) ?? '';
system.addEventListener('change', changed);
