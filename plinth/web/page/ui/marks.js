// Icons for the health levels. Each has its own shape and label, so that color is never the only cue.

import { svg } from './dom.js';

/** @type {Record<string, {rank: number, label: string, shape: string, sign: string}>} */
const LEVELS = {
  ok: { rank: 0, label: 'healthy', shape: 'M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1z', sign: 'M4.8 8.2 7 10.4l4.2-4.6' },
  info: { rank: 0, label: 'note', shape: 'M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1z', sign: 'M8 7.4v4M8 4.6v.1' },
  warn: { rank: 1, label: 'warning', shape: 'M8 .6 15.8 14.8H.2z', sign: 'M8 6v3.4M8 12.2v.1' },
  bad: { rank: 2, label: 'fault', shape: 'M1.5 1.5h13v13h-13z', sign: 'm5.3 5.3 5.4 5.4m0-5.4-5.4 5.4' },
  unknown: { rank: 1, label: 'unknown', shape: 'M8 0l8 8-8 8-8-8z', sign: 'M5.3 8h5.4' },
};

/** @typedef {{level?: string}} Rated */

/** Treats a level from a later release as unknown, not as healthy. @param {string} [level] */
export const levelOf = (level) => (level && Object.hasOwn(LEVELS, level) ? level : 'unknown');

/** @param {string} [level] */
export const severity = (level) => LEVELS[levelOf(level)].rank;

/** @type {(a: Rated, b: Rated) => number} */
export const worstFirst = (a, b) => severity(b.level) - severity(a.level);

/** @param {readonly Rated[]} entries */
export const worst = (entries) => entries.toSorted(worstFirst)[0]?.level ?? 'ok';

/** @param {string} [level] */
export function mark(level) {
  const { label, shape, sign } = LEVELS[levelOf(level)];

  return svg(
    'svg',
    { class: `mark ${levelOf(level)}`, viewBox: '0 0 16 16', role: 'img', 'aria-label': label },
    svg('path', { class: 'shape', d: shape }),
    svg('path', { class: 'sign', d: sign }),
  );
}
