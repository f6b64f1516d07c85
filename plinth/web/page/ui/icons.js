// Decorative line icons on a grid of 20 by 20. The text beside an icon carries its meaning.

import { svg } from './dom.js';

const PATHS = {
  dashboard: 'M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z',
  pools: 'M4 5c0-3.3 12-3.3 12 0S4 8.3 4 5v10c0 3.3 12 3.3 12 0V5M4 10c0 3.3 12 3.3 12 0',
  volumes: 'M10 2.5l7 3.7v7.6l-7 3.7-7-3.7V6.2zM3 6.2l7 3.8 7-3.8M10 10v7.5',
  shares: 'M2.5 3.5h5l1.5 2h8.5v7h-15zM10 12.5v4M4 16.5h12',
  snapshots: 'M2.5 6.5h3.5L7.5 4h5L14 6.5h3.5V16h-15zM10 8.2a2.7 2.7 0 1 0 0 5.4 2.7 2.7 0 0 0 0-5.4',
  disks: 'M2.5 11h15v5h-15zM2.5 11L5 4h10l2.5 7M14.5 13.5h.1M12 13.5h.1',
  schedules: 'M10 2.5a7.5 7.5 0 1 0 0 15 7.5 7.5 0 0 0 0-15M10 6v4.3l2.8 1.7',
  groups: 'M3 6.5h10.5V17H3zM6.5 6.5V3H17v10.5h-3.5',
  trash: 'M3.5 5.5h13M8 5.5V3h4v2.5M5 5.5L6 17h8l1-11.5M8.5 9v5M11.5 9v5',
  mirrors: 'M3 7h13l-3-3M17 13H4l3 3',
  scrubs: 'M10 2.5l6.5 2.3v5c0 3.7-2.7 6.4-6.5 7.7-3.8-1.3-6.5-4-6.5-7.7v-5zM7.2 10l2 2 3.6-4',
  hosts: 'M2.5 3.5h15v10h-15zM7 17h6M10 13.5V17',
  tokens: 'M6.5 10a3.5 3.5 0 1 0 0 7 3.5 3.5 0 0 0 0-7M9 11l7.5-7.5M14 6l2.5 2.5M11.8 8.2l1.7 1.7',
  users: 'M10 3a3.3 3.3 0 1 0 0 6.6A3.3 3.3 0 0 0 10 3M3.5 17c.5-6 12.5-6 13 0',
  alerts: 'M3.5 14.5L5 12.5V8a5 5 0 0 1 10 0v4.5l1.5 2zM8.5 17.3h3',
  jobs: 'M3 5.5L4.5 7l2.5-3M3 13.5L4.5 15 7 12M10 5.5h7M10 13.5h7',
  audit: 'M4.5 2.5h7.5L15.5 6v11.5h-11zM7.5 9.5h5M7.5 13h5',
  cluster: 'M7.5 2.5h5V7h-5zM2 13h5v4.5H2zM13 13h5v4.5h-5zM10 7v3M4.5 13v-3h11v3',
  configuration: 'M3 6h7M14 6h3M3 14h3M10 14h7M12 4v4M8 12v4',
  settings:
    'M10 5a5 5 0 1 0 0 10 5 5 0 0 0 0-10M10 2.5V5M10 15v2.5M3.5 6.3l2.2 1.2M14.3 12.5l2.2 1.2M3.5 13.7l2.2-1.2M14.3 7.5l2.2-1.2M10 10h.1',
  menu: 'M3 5h14M3 10h14M3 15h14',
  dark: 'M16.5 12A7 7 0 0 1 8 3.5a7 7 0 1 0 8.5 8.5',
  light:
    'M10 6.8a3.2 3.2 0 1 0 0 6.4 3.2 3.2 0 0 0 0-6.4M10 2v1.5M10 16.5V18M2 10h1.5M16.5 10H18M4.3 4.3l1 1M14.7 14.7l1 1M4.3 15.7l1-1M14.7 5.3l1-1',
  logout: 'M8 3H3.5v14H8M8 10h9.5L14 6.5M17.5 10L14 13.5',
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export const icon = (name) => svg('svg', { class: 'icon', viewBox: '0 0 20 20', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] }));
