// Polls the daemon while the tab is visible. A page calls `load` while it draws, and that path is polled until no page uses it.

import { Failure, request, requestList } from './api.js';
import { changed, store, watch } from './store.js';

const STATUS_INTERVAL_MS = 1500;
const DEFAULT_INTERVAL_MS = 4000;
/** A slow request is repeated less often, so that a very long list does not keep its node busy. */
const IDLE_FACTOR = 4;
const BACKOFF_MS_MAX = 30000;

/** @type {Map<string, Poller>} */
const pollers = new Map();
let drawCount = 0;
let isRedrawPending = false;

/** Draws once for all replies that arrive within a frame. */
function scheduleRedraw() {
  if (isRedrawPending) return;

  isRedrawPending = true;
  requestAnimationFrame(() => {
    isRedrawPending = false;
    changed();
  });
}

/** @param {Loaded<unknown>} result */
const fingerprint = ({ data, error }) => JSON.stringify([data instanceof Map ? [...data] : data, error?.message]);

/** Repeats one request, and has at most one in flight. */
class Poller {
  /** @type {Loaded<any>} */
  result = {};
  lastUsed = -Infinity;
  #timer = 0;
  /** @type {'idle' | 'running' | 'outdated'} */
  #state = 'idle';

  /**
   * @param {string} key
   * @param {() => Promise<unknown>} send
   * @param {number} intervalMs
   */
  constructor(key, send, intervalMs) {
    this.key = key;
    this.send = send;
    this.intervalMs = intervalMs;
  }

  /** Polls now. A reply that is in flight may predate a change, so it is followed by another request. */
  refresh() {
    if (this.#state === 'idle') this.#poll();
    else this.#state = 'outdated';
  }

  #isOutdated() {
    return this.#state === 'outdated';
  }

  async #poll() {
    clearTimeout(this.#timer);
    if (document.hidden || pollers.get(this.key) !== this) return;
    if (this.lastUsed !== drawCount) {
      pollers.delete(this.key);
      return;
    }

    const startedAt = performance.now();
    const before = fingerprint(this.result);
    this.#state = 'running';
    try {
      this.result = { data: await this.send() };
    } catch (thrown) {
      const error = Failure.of(thrown);
      this.result = { data: error.status === 404 ? undefined : this.result.data, error };
    }

    const backoffMs = this.result.error ? 0 : Math.min(BACKOFF_MS_MAX, IDLE_FACTOR * (performance.now() - startedAt));
    this.#timer = setTimeout(() => this.#poll(), this.#isOutdated() ? 0 : Math.max(this.intervalMs, backoffMs));
    this.#state = 'idle';
    if (fingerprint(this.result) !== before) scheduleRedraw();
  }
}

/** Returns the latest result of `send`, which `key` identifies. @type {<T>(key: string, send: () => Promise<T>, intervalMs?: number) => Loaded<T>} */
export function loadWith(key, send, intervalMs = DEFAULT_INTERVAL_MS) {
  let poller = pollers.get(key);
  if (!poller) {
    poller = new Poller(key, send, intervalMs);
    pollers.set(key, poller);
  }

  // A result that no page has shown lately may predate a change.
  const wasUnused = poller.lastUsed < drawCount - 1;
  poller.lastUsed = drawCount;
  if (wasUnused) poller.refresh();

  return poller.result;
}

/** @type {(path: string, intervalMs?: number) => Loaded<any>} */
export const load = (path, intervalMs) => loadWith(path, () => request('GET', path), intervalMs);

/** Loads the items of all pages. @type {(path: string, intervalMs?: number) => Loaded<any[]>} */
export const loadList = (path, intervalMs) => loadWith(`all ${path}`, () => requestList(path), intervalMs);

export function refresh() {
  for (const poller of pollers.values()) poller.refresh();
}

/** A request to a node that has died ends only with its timeout, so new pollers take over. They start with the next redraw. */
function abandonRequests() {
  for (const [key, { send, intervalMs, result }] of pollers) pollers.set(key, Object.assign(new Poller(key, send, intervalMs), { result }));
}

let statusTimer = 0;
/** The last draw that needed every LUN and logical volume. A large pool has thousands, so other pages poll without them. */
let fullOverviewLastUsed = -Infinity;

const needsFullOverview = () => fullOverviewLastUsed === drawCount;

/** A page calls this while it draws, if it shows the overview's LUNs or logical volumes. */
export function loadFullOverview() {
  const wasUnused = fullOverviewLastUsed < drawCount - 1;
  fullOverviewLastUsed = drawCount;
  if (wasUnused) pollStatus();
}

/** Polls the overview, whose age decides whether the whole page is stale. */
export async function pollStatus() {
  const { session } = store;
  clearTimeout(statusTimer);
  if (!session || document.hidden) return;

  try {
    const isBrief = !needsFullOverview();

    /** @type {Api.Overview} */
    const overview = await request('GET', isBrief ? 'overview?brief=true' : 'overview');
    if (store.session !== session) return;

    // `loadFullOverview` has started another request meanwhile, which continues the polling.
    if (isBrief && needsFullOverview()) return;

    if (overview.at_ms !== store.overview?.at_ms) store.updatedAt = Date.now();
    Object.assign(store, { overview, failure: null });

    // After a failover, another node answers at the same address.
    if (session.machine !== overview.machine) abandonRequests();
    session.machine = overview.machine;
  } catch (error) {
    if (store.session !== session) return;
    store.failure = Failure.of(error).message;
  }

  clearTimeout(statusTimer);
  statusTimer = setTimeout(pollStatus, STATUS_INTERVAL_MS);
  scheduleRedraw();
}

// Every module that calls `load` imports this one, so this watcher runs before theirs.
watch(() => {
  drawCount += 1;
  if (!store.session) pollers.clear();
});

document.addEventListener('visibilitychange', () => {
  changed();
  pollStatus();
  refresh();
});
