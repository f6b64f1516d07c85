// The selected view, and the page of its list. The daemon filters and paginates, so a large pool costs the browser nothing.

import { chosen, store } from './store.js';

export const PAGE_SIZE = 25;
export const VIEW_NAMES = ['pools', 'volumes', 'snapshots', 'schedules', 'hosts', 'configuration'];

/** The provisioning view in the address, or undefined for the status page. */
export const viewName = () => VIEW_NAMES.find((name) => location.hash === `#/${name}`);
export const poolNames = () => store.pools?.items.map((pool) => pool.name) ?? [];
export const poolName = () => poolNames().find((name) => name === chosen('pool')) ?? poolNames()[0];
export const search = () => chosen(`search ${viewName()}`, '');
/** The `after` parameters of the pages up to the current one. */
export const cursorsKey = () => `cursors ${viewName()} ${poolName()} ${search()}`;
export const cursors = () => chosen(cursorsKey(), []);

/** The API path of the visible page, or null if the view needs none. */
export function listPath() {
  const view = viewName();
  if (view === 'configuration') return view;
  if (!view || view === 'pools' || !poolName()) return null;
  const query = new URLSearchParams({ limit: PAGE_SIZE, search: search().trim(), after: cursors().at(-1) ?? '' });
  return `${view === 'hosts' ? '' : `pools/${poolName()}/`}${view}?${query}`;
}
