// The dark or light theme. It follows the system unless the user overrides it.

import { changed } from '../store.js';
import { h } from './dom.js';
import { icon } from './icons.js';

const KEY = 'plinth-theme';
const system = matchMedia('(prefers-color-scheme: dark)');
const root = document.documentElement;

/**
 * If the browser denies access to local storage, the choice lasts only until the page is reloaded.
 * @type {<T>(use: (storage: Storage) => T) => T | null}
 */
function withStorage(use) {
  try {
    return use(localStorage);
  } catch {
    return null;
  }
}

const systemTheme = () => (system.matches ? 'dark' : 'light');

/** Selecting the system's theme removes the override. @param {string} theme */
function set(theme) {
  const override = theme === systemTheme() ? '' : theme;
  root.dataset.theme = override;
  withStorage((storage) => storage.setItem(KEY, override));
  changed();
}

export function themeButton() {
  const other = (root.dataset.theme || systemTheme()) === 'dark' ? 'light' : 'dark';
  const label = other === 'dark' ? 'Dark theme' : 'Light theme';

  return h('button', { key: 'theme', class: 'plain', 'aria-label': label, title: label, onclick: () => set(other) }, icon(other));
}

root.dataset.theme = withStorage((storage) => storage.getItem(KEY)) ?? '';
system.addEventListener('change', changed);
