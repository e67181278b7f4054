// The events of a run, indexed for drawing. Nothing here knows a protocol.

const TRACE_VERSION = 1;

/** The bytes of a data element of this page. */
async function unpack(id) {
  const text = atob(document.getElementById(`${id}-data`).textContent);
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return new Response(
    new Blob([bytes]).stream().pipeThrough(new DecompressionStream('deflate')),
  ).arrayBuffer();
}

/** The first position in a sorted list at which `isAfter` holds, or its length. */
function bisect(list, isAfter) {
  let [low, high] = [0, list.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    [low, high] = isAfter(list[middle]) ? [low, middle] : [middle + 1, high];
  }
  return low;
}

function formatTime(micros) {
  if (micros >= 600e6) return `${(micros / 60e6).toFixed(0)} min`;
  return micros < 1e6 ? `${(micros / 1e3).toFixed(1)} ms` : `${(micros / 1e6).toFixed(3)} s`;
}

/** A text with the short names that events have. */
function plain(text) {
  const ids = text.replace(
    /\b(?:Command)?(NodeId|Term|Index)\((\d+)\)/g,
    (_, type, number) => type[0].toLowerCase() + number,
  );
  return ids.replace(/\bSome\((\w+)\)/g, '$1').replace(/\b(t\d+)\.(i\d+)\b/g, '$2/$1');
}

/** Says what has happened. The bare name of an invariant would read as the opposite. */
function headline({invariant}) {
  return HEADLINES.get(invariant) ?? `"${invariant}" does not hold`;
}

/** The text of a violation. A transaction ID is explained, because it looks like the name of a node. */
function observation({text}) {
  const [id, node, number] = text.match(/\b(n\d+)\.(\d+)\b/) ?? [];
  const note = `\n(${id} is a transaction: number ${number} of those that node ${node} coordinates.)`;
  return plain(text) + (id ? note : '');
}

/** True if a text has this word, and not only a longer one. */
function mentions(text, word) {
  return text
    .split(word)
    .some((before, at, parts) => at + 1 < parts.length && !/\w$/.test(before) && !/^\w/.test(parts[at + 1]));
}

class Run {
  constructor({events, cause = null, about = '', test = ''}) {
    Object.assign(this, {events, about, test});
    // The faults that the violation needs, from the turning point on, and the messages that they hit.
    this.causes = cause?.turning_point.step == null ? [] : [cause.turning_point, ...cause.others];
    this.decisive = new Set(this.causes.flatMap(({frames}) => frames));
    this.steps = []; // {step, micros, events}
    this.messages = new Map(); // by frame: {send, ends}
    this.requests = new Map(); // by number: {request, outcome}
    this.lanes = new Map(); // by name: {node, spans, writes, states}
    this.cuts = [];
    const nodes = events.reduce((most, event) => Math.max(most, event.node, event.to ?? 0), 0);
    for (let node = 1; node <= nodes; node++) this.lane(`n${node}`, node);
    for (const event of events) this.add(event);
    this.last = events.at(-1)?.step ?? 0;
    this.violation = events.findLast(event => event.kind == 'violation');
  }

  lane(name, node = 0) {
    if (!this.lanes.has(name))
      this.lanes.set(name, {name, node, spans: [], writes: [], synced: 0, states: []});
    return this.lanes.get(name);
  }

  add(event) {
    const {step, micros, kind} = event;
    if (this.steps.at(-1)?.step != step) this.steps.push({step, micros, events: []});
    this.steps.at(-1).events.push(event);
    const lane = kind == 'actor' ? this.lane(event.name) : this.lanes.get(`n${event.node}`);
    const relabel = (label, isOff = false) => {
      const last = lane.spans.at(-1);
      if (last?.label == label) return false;
      if (last) last.to = step;
      return lane.spans.push({from: step, to: Infinity, label, isOff}) > 0;
    };
    const sync = count =>
      lane.writes.slice(lane.synced, lane.synced + count).forEach(write => {
        write.to = step;
        lane.synced++;
      });
    if (kind == 'start' || kind == 'resume') relabel(kind == 'start' ? '' : (lane.label ?? ''));
    else if (kind == 'pause') relabel('paused', true);
    else if (kind == 'crash') [relabel('down', true), sync(Infinity)];
    else if (kind == 'actor') relabel(event.label, event.label == 'paused');
    else if (kind == 'save') lane.writes.push({from: step, to: Infinity});
    else if (kind == 'durable') sync(event.count);
    else if (kind == 'send') this.messages.set(event.frame, {send: event, ends: []});
    else if (kind == 'receive' || kind == 'drop') this.messages.get(event.frame)?.ends.push(event);
    else if (kind == 'request' && event.refusal == null) this.requests.set(event.number, {request: event});
    else if (kind == 'event' && this.requests.has(event.ends)) this.requests.get(event.ends).outcome = event;
    else if (kind == 'links') {
      if (this.cuts.length) this.cuts.at(-1).to = step;
      this.cuts.push({from: step, to: Infinity, links: event.cut});
    } else if (kind == 'state') {
      lane.states.push(event);
      lane.label = event.label;
      event.isRelabelled = !lane.spans.at(-1)?.isOff && relabel(event.label);
    }
  }

  /** The transaction, the name or the commands that the violation is about, if messages have them too. */
  findSubject() {
    const text = this.violation?.text ?? '';
    const words = text.match(/(?<=command )\d+/g) ?? text.match(/\bn\d+\.\d+\b|"[a-z]{2,}"/i) ?? [];
    return words.filter(word => [...this.messages.values()].some(({send}) => mentions(send.text, word)));
  }

  /** The text of the message, the record or the request that an event belongs to. Other events have none. */
  contentOf(event) {
    if (event.frame !== undefined) return this.sendOf(event)?.text;
    if (event.kind == 'event') return `${this.requests.get(event.ends)?.request.text ?? ''} ${event.text}`;
    return ['request', 'save'].includes(event.kind) ? event.text : undefined;
  }

  sendOf(event) {
    return this.messages.get(event.frame)?.send;
  }

  /** True for what happens all the time: heartbeats, their timers, syncs and refused requests. */
  isRoutine(event) {
    if (event.frame !== undefined) return /^Heartbeat/.test(this.sendOf(event)?.name);
    if (event.kind == 'state') return !event.isRelabelled;
    // Another event shows the effect of these faults.
    if (event.kind == 'fault' && /^is (in a partition|about to crash|paused)$/.test(event.text)) return true;
    return (
      ['wake', 'durable'].includes(event.kind) ||
      event.refusal != null ||
      /^(storage is short|its clock jumps)/.test(event.text)
    );
  }

  /** The fields of a node after a step, and the values that those which changed in it had before. */
  stateAt(lane, step) {
    const [fields, old] = [new Map(), new Map()];
    for (const event of lane.states) {
      if (event.step > step) break;
      for (const [name, text] of event.fields) {
        if (event.step == step && event != lane.states[0] && !old.has(name)) old.set(name, fields.get(name));
        text == null ? fields.delete(name) : fields.set(name, text);
      }
    }
    return {fields, old};
  }

  spanAt(lane, step) {
    return lane.spans[bisect(lane.spans, span => span.from > step) - 1];
  }

  /** A sentence about an event. */
  say(event) {
    const [node, send] = [event.node ? `n${event.node} ` : '', this.sendOf(event)];
    switch (event.kind) {
      case 'start':
        return `${node}starts`;
      case 'crash':
        return `${node}crashes${event.lost ? ` and loses ${event.lost} unsynced records` : ''}`;
      case 'pause':
        return `${node}is paused`;
      case 'resume':
        return `${node}resumes`;
      case 'wake':
        return `${node}timer`;
      case 'request':
        if (event.refusal == null) return `${node}accepts ${event.text}`;
        return `${node}refuses ${event.text}: ${event.refusal}`;
      case 'send':
        if (['delivered', 'held'].includes(event.fate)) return `${node}→ n${event.to} ${event.text}`;
        return `${node}→ n${event.to} (${event.fate}) ${event.text}`;
      case 'receive':
        return `${node}← ${send ? `n${send.node} ${send.text}` : 'an earlier message'}`;
      case 'drop':
        return `${node}does not get ${send?.name ?? 'a message'}: ${event.reason}`;
      case 'save':
        return `${node}writes ${event.text}`;
      case 'durable':
        return `${node}has synced ${event.count} record${event.count == 1 ? '' : 's'}`;
      case 'event':
        return `${node}reports ${event.text}`;
      case 'links':
        return event.cut.length ? `links cut: ${describeLinks(event.cut)}` : 'all links work again';
      case 'fault':
        return `${node}⚡︎ ${event.text}`;
      case 'state':
        return `n${event.node}: ${event.label}`;
      case 'actor':
        return `${event.name}: ${event.label || 'idle'}`;
      case 'violation':
        return `failed: ${plain(event.text)}`;
      default:
        return `${node}${event.kind}`;
    }
  }
}

function describeLinks(links) {
  const isMutual = ([from, to]) => links.some(([a, b]) => a == to && b == from);
  const shown = links.filter(link => !isMutual(link) || link[0] < link[1]);
  return shown.map(link => `n${link[0]}${isMutual(link) ? '–' : '→'}n${link[1]}`).join(', ');
}
