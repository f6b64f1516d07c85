// The client for the daemon's JSON API.

const PREFIX = 'api/v1/';
/** The status comes from the daemon's cache, so a slow reply means that the node is down. Other requests may wait for a pool or a node. */
const STATUS_TIMEOUT_MS = 6000;
const TIMEOUT_MS = 60000;

let csrf = '';
/** The latest request that replaces the session. Requests that overlap it can be refused although the user stays logged in. @type {Promise<any>} */
let renewal = Promise.resolve();

/** A failed request. The status is 0 if there was no response. */
export class Failure extends Error {
  /**
   * @param {number} status
   * @param {string} message
   * @param {string} [question] What the user must confirm before the request can succeed.
   */
  constructor(status, message, question) {
    super(message);
    this.status = status;
    this.question = question;
  }

  /** @param {unknown} error */
  static of(error) {
    return error instanceof Failure ? error : new Failure(0, error instanceof Error ? error.message : String(error));
  }
}

/** Emits `expired` when the daemon no longer accepts the session. */
export const sessionEvents = new EventTarget();

/** A template tag that escapes the names in a path. @type {(parts: TemplateStringsArray, ...names: (string | number)[]) => string} */
export const path = (parts, ...names) => String.raw(parts, ...names.map(encodeURIComponent));

/** @type {(target: string, query: string) => string} */
const withQuery = (target, query) => (query ? `${target}${target.includes('?') ? '&' : '?'}${query}` : target);

/**
 * Adds an object's ID and version to a request's target, so that it fails if the object is no longer what the user saw.
 * A pool that release 0.4 serves reports neither.
 * @type {(target: string, object: Api.Revision) => string}
 */
export const ifUnchanged = (target, { id, version }) =>
  withQuery(target, [id && path`id=${id}`, version && path`version=${version}`].filter(Boolean).join('&'));

/** The same with only the ID, for a request that does not depend on the object's settings. @type {typeof ifUnchanged} */
export const ifSame = (target, { id }) => ifUnchanged(target, { id });

/** The same for a request whose body lists `volumes`. @type {(target: string, volumes: Api.Revision[]) => string} */
export const ifSameVolumes = (target, volumes) =>
  withQuery(target, volumes.every(({ id }) => id) ? path`ids=${volumes.map(({ id }) => id).join(',')}` : '');

/**
 * @param {'GET' | 'POST' | 'PUT' | 'PATCH' | 'DELETE'} method
 * @param {string} target
 * @param {object} [body]
 * @returns {Promise<any>}
 */
export async function request(method, target, body) {
  const isStatus = method === 'GET' && ['overview', 'health', 'session'].includes(target.split('?')[0]);
  const timeoutMs = isStatus ? STATUS_TIMEOUT_MS : TIMEOUT_MS;
  const sentWith = csrf;
  const headers = { ...(csrf && { 'X-Plinth-Csrf': csrf }), ...(body && { 'Content-Type': 'application/json' }) };

  let response;
  let text;
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    response = await fetch(PREFIX + target, { method, headers, body: body && JSON.stringify(body), cache: 'no-store', signal });
    text = await response.text();
  } catch (error) {
    const cause = error instanceof TypeError ? 'connection failed' : `no response within ${timeoutMs / 1000} s`;
    throw new Failure(0, method === 'GET' || target === 'session' ? cause : `${cause}, so the result is unknown`);
  }

  if (response.status === 401 && target !== 'session') {
    Promise.allSettled([renewal]).then(() => sentWith === csrf && sessionEvents.dispatchEvent(new Event('expired')));
  }

  const reply = parseJson(text);
  if (response.ok && reply) return reply;
  throw new Failure(response.status, reply?.message ?? `the response did not come from Plinth (HTTP ${response.status})`, reply?.question);
}

/** Requests all pages of a list. @type {(target: string) => Promise<any[]>} */
export async function requestList(target) {
  let page = await request('GET', target);
  const items = [...page.items];

  while (page.next) {
    page = await request('GET', withQuery(target, path`after=${page.next}`));
    items.push(...page.items);
  }

  return items;
}

/** @param {string} text */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** @param {Api.Session} session */
function saveCsrf(session) {
  csrf = session.csrf;
  return session;
}

export const resumeSession = () => request('GET', 'session').then(saveCsrf);

/** @type {(user: string, password: string) => Promise<Api.Session>} */
export const logIn = (user, password) => request('POST', 'session', { user, password }).then(saveCsrf);

/** @type {(current: string, password: string) => Promise<Api.Session>} */
export function changePassword(current, password) {
  renewal = request('POST', 'session/password', { current_password: current, password }).then(saveCsrf);
  return renewal;
}
