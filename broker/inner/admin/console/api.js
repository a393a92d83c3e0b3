// Requests to the broker. Each carries the session's proof, without which its cookie is worth nothing.

// query writes the parameters that have a value.
export function query(params) {
  const given = Object.entries(params).filter(([, value]) => (value ?? '') !== '')
  return given.length ? '?' + new URLSearchParams(given) : ''
}

// version is that of the files that this page was loaded from.
let version

// request returns a response that is a success. The error has the status, where the broker has answered.
export async function request(path, {body, headers, method = body ? 'POST' : 'GET', signal} = {}) {
  const response = await fetch(path, {
    method, body: JSON.stringify(body), headers: {'Felix-Session': localStorage.proof ?? '', ...headers},
    signal: signal ?? AbortSignal.timeout(30_000),
    cache: 'no-store', // else the browser has pages that ask the same wait for each other
  }).catch(() => { throw new Error('The broker does not answer') })
  const served = response.headers.get('Felix-Console')
  if (served && served !== (version ??= served)) location.reload()
  if (response.ok) return response
  const {message} = await response.json().catch(() => ({}))
  throw Object.assign(new Error(message ?? `The answer is ${response.status}`), {status: response.status})
}

// parse keeps offsets as text, since they can be beyond 2^53.
function parse(text) {
  if (!text.includes('"offset":')) return JSON.parse(text)
  return JSON.parse(text, (key, value, context) =>
    key === 'offset' && typeof value === 'number' ? context?.source ?? String(value) : value)
}

export const ask = async (path, options) => parse(await (await request(path, options)).text())

export const sleep = millis => new Promise(wake => setTimeout(wake, millis))

// passing reports whether the same request may succeed later.
export const passing = error => !error.status || error.status === 429 || error.status >= 500

// silenceMillis is how long an event stream may be quiet. A broker that is frozen closes no connection.
const silenceMillis = 10_000

// follow gives each server-sent event to onEvent, until signal aborts or the broker refuses for good. It does what
// EventSource does, which cannot send a header.
export async function follow(path, signal, onEvent, onError) {
  const last = {id: '', retry: 2000}
  while (!signal.aborted) {
    const attempt = new AbortController(), abort = () => attempt.abort()
    let watchdog = setTimeout(abort, silenceMillis)
    signal.addEventListener('abort', abort)
    try {
      const headers = {Accept: 'text/event-stream', 'Last-Event-ID': last.id}
      for await (const line of lines(await request(path, {headers, signal: attempt.signal}))) {
        clearTimeout(watchdog)
        watchdog = setTimeout(abort, silenceMillis)
        const [, field, value] = line.match(/^(\w*):? ?(.*)/s)
        if (field === 'data') onEvent(parse(value))
        else last[field] = value
      }
    } catch (error) {
      if (!signal.aborted) onError(error)
      if (!passing(error)) return
    } finally {
      abort()
      clearTimeout(watchdog)
      signal.removeEventListener('abort', abort)
    }
    await sleep(last.retry)
  }
}

async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  for (let rest = ''; ;) {
    const {value, done} = await reader.read().catch(() => { throw new Error('The broker does not answer') })
    if (done) return
    const parts = (rest + value).split('\n')
    rest = parts.pop()
    yield* parts
  }
}
