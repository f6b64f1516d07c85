// The top bar: the cluster, the serving host, the user, and a warning while the data is stale.

import { h } from './dom.js';
import { clock, duration } from './format.js';
import { logOut } from './login.js';
import { mark } from './marks.js';
import { ageMs, isStale, store } from './store.js';
import { themeButton } from './theme.js';
import { quiet } from './widgets.js';

export function bar() {
  const { session, overview } = store;
  return [
    h('span', { class: 'brand' }, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), h('span', {}, 'Plinth')),
    h('span', { class: 'whose' }, overview?.cluster && h('b', {}, overview.cluster.name), ' ', quiet(`on ${session.machine}`), overview && h('span', { class: 'moment' }, `, ${clock(store.updatedAt)}`)),
    h('span', { class: 'who quiet' }, session.view_only ? `${session.user} (view-only)` : session.user),
    themeButton(),
    h('button', { key: 'out', onclick: logOut }, 'Log out'),
  ];
}

const isNumeric = ({ hostname }) => /^\[|^[\d.]+$/.test(hostname);

/** The URL of another host's web UI. That host supplies it, so only HTTP and HTTPS URLs are accepted. */
function webUiUrl({ page, addresses: [address] }) {
  if (!/^https?:\/\//.test(page ?? '') || !URL.canParse(page)) return null;
  const url = new URL(page);
  // A user who connected by IP address may be unable to resolve the cluster's host names.
  if (address && isNumeric(location) && !isNumeric(url)) url.hostname = address.includes(':') ? `[${address}]` : address;
  return url.href;
}

export function stale() {
  if (!isStale()) return null;
  const { session, overview, failures } = store;
  const others = (overview?.machines ?? []).filter((other) => other.name !== session.machine && !other.silent && webUiUrl(other));
  const links = others.map((other) => [' ', h('a', { key: other.name, href: webUiUrl(other), rel: 'noreferrer' }, other.name)]);
  const age = overview ? `The data shown is from ${clock(store.updatedAt)}, ${duration(ageMs() / 1000)} ago.` : '';
  const text = [h('b', {}, `No response from ${session.machine}`), failures.overview ? `: ${failures.overview}. ` : '. ', age, ' Retrying.'];
  return h('p', {}, mark('bad'), h('span', {}, text, others.length > 0 && [' Try another host:', links]));
}
