// Keeps the store up to date while somebody looks. Of each request, one is under way at most.

import * as api from './api.js';
import { changed, known } from './store.js';

const PAUSE_MS = { overview: 1500, events: 3000, history: 4000 };

const timers = {};
const underWay = new Set();

async function ask(name) {
  const { session } = known;
  if (!session || document.hidden || underWay.has(name)) return;
  clearTimeout(timers[name]);
  underWay.add(name);
  const outcome = await api[name]().then((answer) => ({ answer }), (failure) => ({ failure }));
  underWay.delete(name);
  timers[name] = setTimeout(ask, PAUSE_MS[name], name);
  if (known.session === session) take(name, outcome);
}

function take(name, { answer, failure }) {
  known.failures[name] = failure?.message;
  if (name === 'overview' && answer && answer.at_ms !== known.overview?.at_ms) known.heardAt = Date.now();
  if (answer) known[name] = answer;
  changed();
}

export const refresh = () => Object.keys(PAUSE_MS).forEach(ask);

document.addEventListener('visibilitychange', () => {
  refresh();
  changed();
});
