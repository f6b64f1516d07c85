// The top of the window: whose page this is, who looks, and a warning while what it shows is old.

import { h } from './dom.js';
import { clock, duration } from './format.js';
import { logOut } from './login.js';
import { mark } from './marks.js';
import { ageMs, isStale, known } from './store.js';
import { themeButton } from './theme.js';
import { quiet } from './widgets.js';

export function bar() {
  const { session, overview } = known;
  return [
    h('span', { class: 'brand' }, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), h('span', {}, 'Plinth')),
    h('span', { class: 'whose' }, overview?.cluster && h('b', {}, overview.cluster.name), ' ', quiet(`on ${session.machine}`), overview && h('span', { class: 'moment' }, `, ${clock(known.heardAt)}`)),
    h('span', { class: 'who quiet' }, session.view_only ? `${session.user} (may only look)` : session.user),
    themeButton(),
    h('button', { key: 'out', onclick: logOut }, 'Log out'),
  ];
}

const isNumeric = ({ hostname }) => /^\[|^[\d.]+$/.test(hostname);

/** Another machine has said where its page is: that becomes a link only if it is an address of the web. */
function pageOf({ page, addresses: [address] }) {
  if (!/^https?:\/\//.test(page ?? '') || !URL.canParse(page)) return null;
  const url = new URL(page);
  // Who came here by a number may have no way to look up the names that the machines know each other by.
  if (address && isNumeric(location) && !isNumeric(url)) url.hostname = address.includes(':') ? `[${address}]` : address;
  return url.href;
}

export function stale() {
  if (!isStale()) return null;
  const { session, overview, failures } = known;
  const others = (overview?.machines ?? []).filter((other) => other.name !== session.machine && !other.silent && pageOf(other));
  const links = others.map((other) => [' ', h('a', { key: other.name, href: pageOf(other), rel: 'noreferrer' }, other.name)]);
  const age = overview ? `What you see is from ${clock(known.heardAt)}, ${duration(ageMs() / 1000)} ago.` : '';
  const text = [h('b', {}, `No news from ${session.machine}`), failures.overview ? `: ${failures.overview}. ` : '. ', age, ' The page keeps asking.'];
  return h('p', {}, mark('bad'), h('span', {}, text, others.length > 0 && [' Look from:', links]));
}
