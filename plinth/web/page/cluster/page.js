// The cluster page: quorum, services, and the layers below the pools.

import { Failure } from '../api.js';
import { loadFullOverview } from '../poll.js';
import { isStale, store } from '../store.js';
import { byId, h } from '../ui/dom.js';
import { mark, worst } from '../ui/marks.js';
import { card, note } from '../ui/widgets.js';
import { balancers } from './balancers.js';
import { disks } from './disks.js';
import { fileSystems } from './file-systems.js';
import { jobs } from './jobs.js';
import { locks } from './locks.js';
import { nodes } from './nodes.js';
import { replicas } from './replicas.js';
import { services } from './services.js';
import { targets } from './targets.js';
import { timeline } from './timeline.js';
import { verdict } from './verdict.js';
import { volumes } from './volumes.js';

const SECTIONS = [nodes, services, targets, replicas, volumes, fileSystems, locks, balancers, disks];
const SIDE = [jobs, timeline];

/** @type {(section: Section, overview: Api.Overview) => Child} */
function sectionCard({ id, title, summary, tools, draw }, overview) {
  try {
    return card({ id, title, summary: summary?.(overview), tools: tools?.(overview) }, draw(overview));
  } catch (error) {
    // A rendering error in one section must not stop the others from updating.
    console.error(error);
    return card({ id, title }, note('bad', `Cannot display this section: ${Failure.of(error).message}. Reload the page.`));
  }
}

/** @type {(section: Section, overview: Api.Overview) => Child} */
function shortcut({ id, title, entries }, overview) {
  const onclick = () => {
    byId(id).scrollIntoView();
    byId(id).focus();
  };

  return h('button', { key: id, onclick }, entries && mark(isStale() ? 'unknown' : worst(entries(overview))), title);
}

/** @param {Api.Overview} overview */
function sections(overview) {
  /** @param {Section[]} all */
  const shown = (all) => all.filter((section) => section.shown?.(overview) ?? section.entries?.(overview).length !== 0);
  /** @param {Section[]} all */
  const column = (all) =>
    h(
      'div',
      { class: 'stack' },
      shown(all).map((section) => sectionCard(section, overview)),
    );

  return [
    h(
      'nav',
      { id: 'contents', 'aria-label': 'Sections' },
      shown([...SECTIONS, timeline]).map((section) => shortcut(section, overview)),
    ),
    h('div', { class: 'with-side wide' }, column(SECTIONS), column(SIDE)),
  ];
}

/** @returns {Page} */
export function clusterPage() {
  loadFullOverview();

  return { title: 'Cluster', body: [verdict(), store.overview && sections(store.overview)] };
}
