// The address of the current page, such as `#/volumes/tank/db`, and those of other nodes.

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

/** @param {{hostname: string}} url */
const isNumeric = ({ hostname }) => /^\[|^[\d.]+$/.test(hostname);

/** The URL of another node's web UI. That node supplies it, so only HTTP and HTTPS URLs are accepted. @param {Api.Machine} node */
export function webUiUrl({ page, addresses: [address] }) {
  if (!page || !/^https?:\/\//.test(page) || !URL.canParse(page)) return null;

  // A user who connected by IP address may be unable to resolve the cluster's host names.
  const url = new URL(page);
  if (address && isNumeric(location) && !isNumeric(url)) url.hostname = address.includes(':') ? `[${address}]` : address;

  return url.href;
}
