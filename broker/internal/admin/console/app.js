// The console's entry point and router. The URL, #/NAME?PARAMETERS, fully determines a page, so every page
// can be linked to. No URL changes anything by itself, because any site can link to the console.
//
// A page kind has up to three functions, each of which receives the Page:
//
//   select   returns the query parameters for the status. Every page streams a status for its header.
//   load     fetches additional data after the first status has arrived.
//   view     returns the page's elements. It runs after every response, and patch applies the differences.

import {access} from './access.js'
import {isTransient, queryString, sleep, streamEvents} from './api.js'
import {caches} from './caches.js'
import {connections} from './connections.js'
import {group, groups} from './groups.js'
import {firstKeyPanel, forgetFirstKey, keys} from './keys.js'
import {messages, record} from './messages.js'
import {brokers, history, overview, settings, streams, subscribers} from './pages.js'
import {help, problemSummary, worstSeverity} from './problems.js'
import {reset} from './reset.js'
import {finishSignIn, loadUser, signInForm, signOut} from './signin.js'
import {stream} from './stream.js'
import {editStream, newStream} from './stream_forms.js'
import {transactions} from './transactions.js'
import {
  emptyMessage,
  formatClock,
  h,
  href,
  isoTime,
  link,
  nameElement,
  paramLink,
  parseName,
  patch,
  sanitize,
} from './ui.js'

const pageKinds = new Map(
  Object.entries({
    overview,
    streams,
    stream,
    'new-stream': newStream,
    'edit-stream': editStream,
    groups,
    group,
    reset,
    keys,
    access,
    connections,
    transactions,
    subscribers,
    caches,
    brokers,
    messages,
    record,
    history,
    settings,
    help,
  }),
)
const notFoundPage = {view: () => emptyMessage('There is no such page.')}

// tabs maps the key that is pressed after g to the title of a page in the header.
const tabs = {
  o: 'Overview',
  s: 'Streams',
  r: 'Groups',
  u: 'Subscribers',
  a: 'Caches',
  m: 'Messages',
  t: 'Transactions',
  n: 'Connections',
  i: 'Access',
  k: 'Keys',
  b: 'Brokers',
  h: 'History',
  c: 'Settings',
}
const parentTabs = {
  stream: 'streams',
  'new-stream': 'streams',
  'edit-stream': 'streams',
  group: 'groups',
  reset: 'groups',
  record: 'messages',
}

const retryMillis = 2000,
  stepMillis = 5 * 60_000
const $ = selector => document.querySelector(selector)

// A Page holds the state of one visit to a URL. Responses from the broker are stored in its fields.
class Page {
  errors = new Map() // keyed by the field that failed to load
  paused = false
  #abort = new AbortController()
  #acting = false

  constructor(hash) {
    const [, name, params] = hash.match(/^#?\/?([^?]*)(.*)/)
    this.name = name || 'overview'
    this.kind = pageKinds.get(this.name) ?? notFoundPage
    this.params = Object.fromEntries(new URLSearchParams(params))
  }

  get may() {
    return this.user.allowed
  }
  get #closed() {
    return this.#abort.signal.aborted
  }
  get supportsHistory() {
    return [overview, history, help].includes(this.kind)
  }

  async start() {
    await this.poll('user', () => loadUser({...parseName(this.params.stream), group: this.params.group}))
    if (!this.user?.signed_in) return
    const at = this.supportsHistory ? this.params.at : ''
    this.subscribe(
      'status',
      '/v1/status' + queryString({limit: 0, at, ...this.kind.select?.(this)}),
      (status, before) => {
        // A future time means now. Remove it from the URL, or the page would freeze once that time has passed.
        if (at && !status.historical) location.replace(href(this.name, {...this.params, at: ''}))
        if (!before) queueMicrotask(() => this.kind.load?.(this))
        return status
      },
    )
  }

  close() {
    this.#abort.abort()
  }

  // navigate opens the same page with the given parameters, and reloads it if they are unchanged.
  navigate(params) {
    const hash = href(this.name, params)
    if (hash === location.hash) openPage()
    else location.hash = hash
  }

  // poll stores the result of get in a field, retrying transient errors. If everyMillis is set, it repeats at
  // that interval, which may be a function.
  async poll(field, get, everyMillis) {
    while (!this.#closed) {
      const error = await get().then(
        value => this.#set(field, value),
        error => this.#fail(field, error),
      )
      if (error ? !isTransient(error) : !everyMillis) return
      await sleep(error ? retryMillis : everyMillis.call ? everyMillis() : everyMillis)
    }
  }

  // subscribe opens an event stream and stores merge(event, previous value) in a field for each event.
  subscribe(field, path, merge) {
    streamEvents(
      path,
      this.#abort.signal,
      event => this.#set(field, merge(event, this[field])),
      error => this.#fail(field, error),
    )
  }

  // runAction runs an action that the user requested and stores its result in a field. It ignores the call
  // while another action runs, and never retries.
  async runAction(field, action) {
    if (this.#acting) return
    this.#acting = true
    this[field] = undefined
    this.errors.delete(field)
    await action().then(
      value => (this[field] = value),
      error => this.errors.set(field, error),
    )
    this.#acting = false
    render()
  }

  // update stores a value that needs no request in a field.
  update(field, value) {
    this[field] = value
    render()
  }

  #set(field, value) {
    if (this.#closed) return
    this[field] = value
    this.errors.delete(field)
    render()
  }

  #fail(field, error) {
    if (this.#closed) return error
    this.errors.set(field, error)
    if (error.status === 401 && field !== 'user') openPage()
    else render()
    return error
  }
}

let page

function openPage() {
  page?.close()
  $('dialog')?.close() // its question concerns the previous page
  page = new Page(location.hash)
  page.start()
}

function header({status, user}) {
  if (user && !user.signed_in) return h('b', 'felix')
  const tab = title => {
    const target = title.toLowerCase()
    return h(
      'a',
      {href: href(target), 'aria-current': target === (parentTabs[page.name] ?? page.name) && 'page'},
      title,
    )
  }
  return [
    h('b', 'felix'),
    h('nav', Object.values(tabs).map(tab)),
    status?.problems.length > 0 &&
      page.kind !== overview &&
      h(
        'a.end',
        {href: href('overview', {at: page.params.at}), class: worstSeverity(status.problems)},
        problemSummary(status.problems),
      ),
  ]
}

function notices({status, errors, paused}) {
  const when = status && `${isoTime(status.time).slice(0, 19).replace('T', ' ')} UTC`
  const messages = [...new Set([...errors.values()].map(error => error.message))].join('. ')
  const step = (steps, text) => paramLink(page, {at: steppedTime(steps)}, text)
  return [
    messages && h('p', messages, '.', status && errors.has('status') && ` Showing data from ${when}.`),
    paused && h('p', `Paused at ${when}. Press p to resume.`),
    status?.historical &&
      h(
        'p.row',
        h('span', `Showing history at ${when}.`),
        step(-1, '5 min earlier'),
        step(1, '5 min later'),
        paramLink(page, {at: ''}, 'Back to now'),
      ),
  ]
}

const footer = ({status, user, paused}) =>
  user?.signed_in && [
    h('span.hint', h('kbd', '/'), ' search'),
    h('span.hint', h('kbd', 'g s'), ' streams'),
    h('button', {onclick: shortcuts['[']}, h('kbd', '['), ' back in time'),
    h('button', {onclick: shortcuts.p}, h('kbd', 'p'), paused ? ' resume' : ' pause'),
    h('button.hint', {popovertarget: 'keys'}, h('kbd', '?'), ' shortcuts'),
    link('help', {}, 'help'),
    status && h('time.end', {datetime: status.time}, isoTime(status.time).slice(0, 19).replace('T', ' '), ' UTC'),
    localStorage.proof &&
      h(
        'button',
        {id: 'sign-out', onclick: () => page.runAction('signedOut', () => signOut(page).finally(forgetFirstKey))},
        'sign out ',
        nameElement(user.principal ?? '', 'clip'),
      ),
  ]

// focusSearchNext makes the next page focus its search box.
let focusSearchNext = false

function render() {
  const {status, user, errors} = page,
    needsSignIn = user?.signed_in === false,
    stale = errors.has('status') || !user
  if (!status && !needsSignIn && !errors.size) return // keep the previous page until data arrives
  const state = needsSignIn
    ? 'Sign in'
    : stale || !status
      ? 'Not responding'
      : page.paused
        ? 'Paused'
        : problemSummary(status.problems)
  const title = [
    status?.historical ? `At ${formatClock(status.time)}` : state,
    location.hostname,
    'felix',
  ]
  document.title = sanitize(title.filter(Boolean).join(' · '))
  const key = needsSignIn ? 'sign-in' : [page.name, page.params.stream, page.params.group, page.params.code].join('')
  const scrollKey = key + (page.params.skip ?? '') + (page.params.cursor ?? ''),
    focused = document.activeElement
  const view = needsSignIn ? signInForm(page) : status && page.kind.view(page),
    main = h('div', {'data-key': key}, firstKeyPanel(page), view)
  const parts = {header: header(page), '#notice': notices(page), main, footer: footer(page)}
  for (const [selector, content] of Object.entries(parts)) patch($(selector), h('div', content))
  $('main').classList.toggle('stale', stale)
  if ($('main').dataset.place !== scrollKey) {
    $('main').dataset.place = scrollKey
    scrollTo(0, 0)
    $('[type=password]')?.focus()
  }
  if (focusSearchNext) $('[name=find]')?.focus()
  else if (document.activeElement === document.body) focused?.focus({preventScroll: true}) // its row was reordered
  focusSearchNext = false
}

const steppedTime = steps => isoTime(Math.max(0, Date.parse(page.status.time) + steps * stepMillis))

function goToTime(at) {
  location.hash = page.supportsHistory ? href(page.name, {...page.params, at}) : href('overview', {at})
}

function moveFocus(by) {
  const rows = [...document.querySelectorAll('main :is(li, tbody tr, dd):has(a)')]
  const at = rows.findIndex(row => row.contains(document.activeElement))
  rows[Math.max(0, at + by)]?.querySelector('summary, a').focus()
}

const shortcuts = {
  j: () => moveFocus(1),
  k: () => moveFocus(-1),
  '[': () => page.status && goToTime(steppedTime(-1)),
  ']': () => page.status?.historical && goToTime(steppedTime(1)),
  n: () => page.params.at && goToTime(''),
  '?': () => $('#keys').togglePopover(),
  '/'() {
    if ($('[name=find]')) return $('[name=find]').select()
    page.close()
    focusSearchNext = true
    location.hash === href('streams') ? openPage() : location.assign(href('streams'))
  },
  p() {
    if (page.paused || !page.status) return openPage()
    page.paused = true
    page.close()
    render()
  },
}

let previousKey

addEventListener('keydown', event => {
  if ($('dialog')) return
  if (event.target.matches('input, textarea, select')) return event.key === 'Escape' && event.target.blur()
  if (event.metaKey || (event.ctrlKey && !event.altKey)) return // some keyboards need Alt, or both, for brackets
  const tab = previousKey === 'g' && tabs[event.key]
  previousKey = event.key
  if (!tab && !shortcuts[event.key]) return
  event.preventDefault()
  if (tab) location.hash = href(tab.toLowerCase())
  else shortcuts[event.key]()
})

const signInError = await finishSignIn().catch(error => error)
addEventListener('hashchange', openPage)
addEventListener('storage', openPage) // another tab has signed in or out
openPage()
if (signInError) page.errors.set('signedIn', signInError)
