// The dark or light theme. It follows the system unless the user overrides it.

import { preference, setPreference } from '../preferences.js';
import { changed } from '../store.js';
import { h } from './dom.js';
import { icon } from './icons.js';

const system = matchMedia('(prefers-color-scheme: dark)');
const root = document.documentElement;

const systemTheme = () => (system.matches ? 'dark' : 'light');

/** Selecting the system's theme removes the override. @param {string} theme */
function set(theme) {
  const override = theme === systemTheme() ? '' : theme;
  root.dataset.theme = override;
  setPreference('theme', override);
}

export function themeButton() {
  const other = (root.dataset.theme || systemTheme()) === 'dark' ? 'light' : 'dark';
  const label = other === 'dark' ? 'Dark theme' : 'Light theme';

  return h('button', { key: 'theme', class: 'plain', 'aria-label': label, title: label, onclick: () => set(other) }, icon(other));
}

root.dataset.theme = preference('theme');
system.addEventListener('change', changed);
