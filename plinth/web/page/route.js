// The address of the current page, such as `#/volumes/tank/db`.

/** The parts of the address. An invalid escape sequence leads to no page. */
export function route() {
  try {
    return location.hash.split('/').slice(1).filter(Boolean).map(decodeURIComponent);
  } catch {
    return [location.hash];
  }
}

/** @param {string[]} parts */
export const href = (...parts) => `#/${parts.map(encodeURIComponent).join('/')}`;

/** @param {string[]} parts */
export function go(...parts) {
  location.hash = href(...parts);
}
