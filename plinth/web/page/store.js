// The data from the daemon, and the user's selections. The UI is rendered from this state on every change.

const initialState = () => ({
  session: null,
  overview: null,
  history: null,
  events: null,
  pools: null,
  /** The last page of a provisioning list, or the failure, with its path. */
  list: null,
  /** The error of the last request to each endpoint, if it failed. */
  failures: {},
  /** When the overview was last updated, by the browser's clock. */
  updatedAt: Date.now(),
});

/** An older overview counts as stale, even if no request has failed yet. */
const STALE_AFTER_MS = 10000;

export const store = initialState();

const choices = new Map();
const watchers = [];

export const watch = (watcher) => watchers.push(watcher);
export const changed = () => watchers.forEach((watcher) => watcher());

export const ageMs = () => Date.now() - store.updatedAt;
export const isStale = () => Boolean(store.failures.overview) || ageMs() > STALE_AFTER_MS;

/** Returns what the user expanded, selected or typed. */
export const chosen = (name, fallback) => choices.get(name) ?? fallback;

export function choose(name, value) {
  choices.set(name, value);
  changed();
}

export function forget() {
  Object.assign(store, initialState());
  choices.clear();
}
