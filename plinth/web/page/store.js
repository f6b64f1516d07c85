// What the page knows and what its user has chosen. The page is a function of this, drawn anew at each change.

const nothing = () => ({
  session: null,
  overview: null,
  history: null,
  events: null,
  /** By the name of the request, why the last one failed. */
  failures: {},
  /** When the overview was new, by the browser's clock. */
  heardAt: Date.now(),
});

/** An overview of this age is not shown as the present, even if no request has failed yet. */
const FRESH_MS = 10000;

export const known = nothing();

const choices = new Map();
const watchers = [];

export const watch = (watcher) => watchers.push(watcher);
export const changed = () => watchers.forEach((watcher) => watcher());

export const ageMs = () => Date.now() - known.heardAt;
export const isStale = () => Boolean(known.failures.overview) || ageMs() > FRESH_MS;

/** What was unfolded, selected or typed. */
export const chosen = (name, otherwise) => choices.get(name) ?? otherwise;

export function choose(name, value) {
  choices.set(name, value);
  changed();
}

export function forget() {
  Object.assign(known, nothing());
  choices.clear();
}
