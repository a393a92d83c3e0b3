// HTTP requests to the broker. Each request sends the session proof in a header, because the session cookie
// alone does not authenticate.

// queryString encodes the non-empty parameters as a URL query, including the leading "?".
export function queryString(params) {
  const given = Object.entries(params).filter(([, value]) => (value ?? '') !== '')
  return given.length ? '?' + new URLSearchParams(given) : ''
}

// loadedVersion is the console version that this page was loaded from. The page reloads when it changes.
let loadedVersion

// request sends a request and returns the response if it is successful. Otherwise it throws an error, which
// has the fields status and reason if the broker responded.
export async function request(path, {body, headers, method = body ? 'POST' : 'GET', signal} = {}) {
  // The browser would resolve a dot segment, and send the request to another object.
  if (/\/\.{0,2}(\/|$)/.test(path.split('?')[0])) {
    throw Object.assign(new Error('A name must not be empty, "." or ".."'), {status: 400})
  }
  const response = await fetch(path, {
    method,
    body: JSON.stringify(body),
    headers: {'Felix-Session': localStorage.proof ?? '', ...headers},
    signal: signal ?? AbortSignal.timeout(30_000),
    cache: 'no-store', // otherwise the browser serializes identical requests from different tabs
  }).catch(() => {
    throw new Error('The broker is not responding')
  })
  const served = response.headers.get('Felix-Console')
  if (served && served !== (loadedVersion ??= served)) location.reload()
  if (response.ok) return response
  const {message, reason} = await response.json().catch(() => ({}))
  throw Object.assign(new Error(message ?? `The broker returned status ${response.status}`), {
    status: response.status,
    reason,
  })
}

// parseJSON parses JSON but keeps offsets as strings, because they can exceed 2^53.
export function parseJSON(text) {
  if (!text.includes('offset":')) return JSON.parse(text)
  return JSON.parse(text, (key, value, context) =>
    key.endsWith('offset') && typeof value === 'number' ? (context?.source ?? String(value)) : value,
  )
}

// rawOffset converts an offset for a request body. It must not pass through a JavaScript number.
export function rawOffset(text) {
  if (Number.isSafeInteger(+text)) return +text
  if (!JSON.rawJSON) throw new Error(`This browser cannot send the offset ${text} exactly. Use a newer browser`)
  return JSON.rawJSON(text)
}

export const fetchJSON = async (path, options) => parseJSON(await (await request(path, options)).text())

export const sleep = millis => new Promise(wake => setTimeout(wake, millis))

// isTransient reports whether a retry of the failed request may succeed.
export const isTransient = error => !error.status || error.status === 429 || error.status >= 500

// idleTimeoutMillis is how long an event stream may be idle before it is reopened. A frozen broker does not
// close its connections.
const idleTimeoutMillis = 10_000

// streamEvents calls onEvent for each server-sent event, and reconnects until signal aborts or the error is
// permanent. It replaces EventSource, which cannot send headers.
export async function streamEvents(path, signal, onEvent, onError) {
  const last = {id: '', retry: 2000}
  while (!signal.aborted) {
    const attempt = new AbortController(),
      abort = () => attempt.abort()
    let watchdog = setTimeout(abort, idleTimeoutMillis)
    signal.addEventListener('abort', abort)
    try {
      const headers = {Accept: 'text/event-stream', 'Last-Event-ID': last.id}
      for await (const line of readLines(await request(path, {headers, signal: attempt.signal}))) {
        clearTimeout(watchdog)
        watchdog = setTimeout(abort, idleTimeoutMillis)
        const [, field, value] = line.match(/^(\w*):? ?(.*)/s)
        if (field === 'data') onEvent(parseJSON(value))
        else last[field] = value
      }
    } catch (error) {
      if (!signal.aborted) onError(error)
      if (!isTransient(error)) return
    } finally {
      abort()
      clearTimeout(watchdog)
      signal.removeEventListener('abort', abort)
    }
    await sleep(last.retry)
  }
}

async function* readLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  for (let rest = ''; ;) {
    const {value, done} = await reader.read().catch(() => {
      throw new Error('The broker is not responding')
    })
    if (done) return
    const parts = (rest + value).split('\n')
    rest = parts.pop()
    yield* parts
  }
}
