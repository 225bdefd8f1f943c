// Requests to the node. The token is kept per tab and sent as a header, never as a cookie, so
// other sites cannot make the browser send it.

const KEY = "primacy-token";
const TIMEOUT_MS = 30_000;

export const token = {
  get: () => sessionStorage.getItem(KEY),
  set: (value) => sessionStorage.setItem(KEY, value.trim()),
  clear: () => sessionStorage.removeItem(KEY),
};

/** Sends a GET, or a POST if there is a body. Errors have a `status` if the node responded. */
export async function request(path, body) {
  const headers = { "Content-Type": "application/json" };
  if (token.get()) headers.Authorization = `Bearer ${token.get()}`;
  const response = await fetch(`api/${path}`, {
    method: body ? "POST" : "GET",
    body: JSON.stringify(body),
    headers,
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new Error("The node does not respond.");
  });
  if (response.ok) return response.json();
  const { status } = response;
  if (status === 401) token.clear();
  const { error = `HTTP ${status}`, hint = "" } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(`${error[0].toUpperCase()}${error.slice(1)}. ${hint}`), { status });
}
