// Polls the daemon while the tab is visible. Each endpoint has at most one request in flight.

import * as api from './api.js';
import { listPath } from './route.js';
import { changed, store } from './store.js';

const POLL_INTERVAL_MS = { overview: 1500, events: 3000, history: 4000, pools: 4000, list: 3000 };

async function list() {
  const path = listPath();
  return path ? api.request('GET', path).then((page) => ({ path, page }), ({ message }) => ({ path, failure: message })) : { path };
}

const timers = {};
const inFlight = new Set();

async function poll(name) {
  const { session } = store;
  if (!session || document.hidden || inFlight.has(name)) return;
  clearTimeout(timers[name]);
  inFlight.add(name);
  const outcome = await { ...api, list }[name]().then((reply) => ({ reply }), (failure) => ({ failure }));
  inFlight.delete(name);
  timers[name] = setTimeout(poll, POLL_INTERVAL_MS[name], name);
  if (store.session === session) record(name, outcome);
  // The user may have selected another list while this request was in flight.
  if (store.list?.path !== listPath()) poll('list');
}

function record(name, { reply, failure }) {
  store.failures[name] = failure?.message;
  if (name === 'overview' && reply && reply.at_ms !== store.overview?.at_ms) store.updatedAt = Date.now();
  if (reply) store[name] = reply;
  changed();
}

export const refresh = () => Object.keys(POLL_INTERVAL_MS).forEach(poll);

function redraw() {
  refresh();
  changed();
}

document.addEventListener('visibilitychange', redraw);
window.addEventListener('hashchange', redraw);
