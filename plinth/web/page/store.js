// The session, the node's status and the user's selections. The UI is rendered from this state on every change.

const initialState = () => ({
  session: /** @type {Api.Session | null} */ (null),
  overview: /** @type {Api.Overview | null} */ (null),
  /** Why the last request for the overview has failed. */
  failure: /** @type {string | null} */ (null),
  /** When the overview was last updated, by the browser's clock. */
  updatedAt: Date.now(),
});

/** An older overview counts as stale, even if no request has failed yet. */
const STALE_AFTER_MS = 10000;

/** The prefix of the choices that are discarded when the user leaves a page, such as a table's selection. */
export const PAGE_CHOICES = 'page: ';

export const store = initialState();

/** @type {Map<string, any>} */
const choices = new Map();
/** @type {(() => void)[]} */
const watchers = [];

/** @param {() => void} watcher */
export const watch = (watcher) => watchers.push(watcher);

export function changed() {
  for (const watcher of watchers) watcher();
}

export const ageMs = () => Date.now() - store.updatedAt;
export const isStale = () => store.failure !== null || ageMs() > STALE_AFTER_MS;
export const isAdmin = () => store.session?.view_only === false;
export const isSuperuser = () => store.session?.superuser === true;

/** Returns what the user expanded, selected or typed. @type {<T>(name: string, fallback: T) => T} */
export const chosen = (name, fallback) => choices.get(name) ?? fallback;

/** @type {(name: string, value: unknown) => void} */
export function choose(name, value) {
  choices.set(name, value);
  changed();
}

/** Returns a choice, which `create` supplies the first time. @type {<T>(name: string, create: () => T) => T} */
export function remembered(name, create) {
  if (!choices.has(name)) choices.set(name, create());
  return choices.get(name);
}

export function forgetPageChoices() {
  for (const name of choices.keys()) {
    if (name.startsWith(PAGE_CHOICES)) choices.delete(name);
  }
}

export function forget() {
  Object.assign(store, initialState());
  choices.clear();
}
