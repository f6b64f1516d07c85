// Settings that the browser keeps. If it denies access to local storage, they last only until the page is reloaded.

import { changed } from './store.js';

const PREFIX = 'plinth-';
/** @type {Map<string, string>} */
const unsaved = new Map();

/** @param {string} name */
export function preference(name) {
  try {
    return unsaved.get(name) ?? localStorage.getItem(PREFIX + name) ?? '';
  } catch {
    return '';
  }
}

/** @type {(name: string, value: string) => void} */
export function setPreference(name, value) {
  try {
    localStorage.setItem(PREFIX + name, value);
  } catch {
    unsaved.set(name, value);
  }

  changed();
}
