// The client for the daemon's JSON API, which src/api.rs defines.

const PREFIX = 'api/v1/';
/** GET requests return cached data. Other requests may run a command or query another host. */
const GET_TIMEOUT_MS = 6000;
const ACTION_TIMEOUT_MS = 45000;

let csrf = '';

/** A failed request. The status is 0 if there was no response. */
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Emits `expired` when the daemon no longer accepts the session. */
export const sessionEvents = new EventTarget();

export async function request(method, path, body) {
  const timeoutMs = method === 'GET' ? GET_TIMEOUT_MS : ACTION_TIMEOUT_MS;
  const sentWith = csrf;
  const headers = { ...(csrf && { 'X-Plinth-Csrf': csrf }), ...(body && { 'Content-Type': 'application/json' }) };
  let response, text;
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    response = await fetch(PREFIX + path, { method, headers, body: body && JSON.stringify(body), cache: 'no-store', signal });
    text = await response.text();
  } catch (error) {
    throw new Failure(0, error.name === 'TypeError' ? 'connection failed' : `no response within ${timeoutMs / 1000} s`);
  }
  if (response.status === 401 && path !== 'session' && sentWith === csrf) sessionEvents.dispatchEvent(new Event('expired'));
  const reply = parseJson(text);
  if (response.ok && reply) return reply;
  throw new Failure(response.status, reply?.message ?? `the response did not come from Plinth (HTTP ${response.status})`);
}

function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

function saveCsrf(session) {
  csrf = session.csrf;
  return session;
}

export const session = () => request('GET', 'session').then(saveCsrf);
export const logIn = (user, password) => request('POST', 'session', { user, password }).then(saveCsrf);
export const logOut = () => request('DELETE', 'session');
export const overview = () => request('GET', 'overview');
export const history = () => request('GET', 'history');
export const events = () => request('GET', 'events');
export const pools = () => request('GET', 'pools');
export const explain = (topic) => request('POST', 'explain', topic);
export const plan = (action) => request('POST', 'plan', action);
export const confirm = (token) => request('POST', 'confirm', { token });
