// A run as a learner sees it: the steps at which the picture changes, and the scenario after each.

/** The last item of a list in the order of steps that is not after `step`. */
function latest(list, step) {
  return list[bisect(list, item => item.step > step) - 1];
}

function listOf(names) {
  return names.length < 2 ? names.join() : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`;
}

const changesLog = event => event.fields?.some(([name]) => name == 'log');

class Timeline {
  constructor(played, {machine, actions}, story) {
    Object.assign(this, {run: new Run(played), story, protocol: PROTOCOLS[machine] ?? {}});
    this.lanes = [...this.run.lanes.values()].filter(lane => lane.node || this.protocol.service);
    this.actionSteps = new Set(actions.map(action => parseInt(action)));
    const requests = actions.filter(action => played.requests.includes(action.split(':')[1]));
    this.requestSteps = new Set(requests.map(action => parseInt(action)));
    const cues = played.cues.map(([step, micros, cue]) => ({step, micros, ...cue}));
    // All rings have one scale, so that a short timer looks short. The longest so far nearly fills its ring.
    let longest = this.protocol.service ? 1
      : Math.max(1, ...cues.filter(cue => !cue.step).map(cue => cue.left_micros));
    for (const cue of cues.filter(({owner}) => owner && isClient(owner) == Boolean(this.protocol.service))) {
      longest = Math.max(longest, cue.left_micros);
      cue.ringMicros = longest * 1.12;
    }
    this.commits = this.findCommits();
    this.timers = new Map(this.lanes.map(({name}) =>
      [name, cues.filter(cue => cue.owner == name && cue.ringMicros)]));
    const calls = cues.filter(cue => cue.kind == 'call')
      .map(({step, from, to, text}) => ({from, to, label: text, sent: step, ended: step, isCall: true}));
    /** Each has `from`, `to`, `label`, and the steps `sent` and `ended`. */
    this.messages = [...this.ownMessages(), ...calls];
    this.last = story?.captions.at(-1).step ?? Math.max(this.run.last, ...calls.map(call => call.sent));
    this.stops = this.findStops();
  }

  /** True if the story is about messages of this kind at this step. */
  isTopic({name}, step) {
    return !this.story || this.story.captions.find(caption => caption.step >= step)?.messages.includes(name);
  }

  ownMessages() {
    const isOwn = ({send, ends}) => [send, ...ends].some(({step}) => this.isTopic(send, step));
    return this.protocol.service ? [] : [...this.run.messages.values()].filter(isOwn).map(({send, ends}) => {
      const isLostAtOnce = ['lost', 'cut'].includes(send.fate);
      return {
        send, from: `n${send.node}`, to: `n${send.to}`, label: labelOf(send), sent: send.step,
        ended: isLostAtOnce ? send.step : ends.at(-1)?.step ?? Infinity,
        changesLog: ends.some(({step}) => this.eventsBetween(step - 1, step).some(changesLog)),
        isLost: isLostAtOnce || ends.length > 0 && ends.every(end => end.kind == 'drop'),
      };
    });
  }

  /** The step at which any node first knows that an entry is committed, by `index/term`. */
  findCommits() {
    const [commits, states] = [new Map(), this.lanes.map(() => new Map())];
    for (const {step, node, fields} of this.run.events.filter(({kind}) => kind == 'state')) {
      const state = states[node - 1];
      fields.forEach(field => state.set(...field));
      for (const [index, term] of entriesOf(state)) {
        const entry = `${index}/${term}`;
        if (index <= commitOf(state) && !commits.has(entry)) commits.set(entry, step);
      }
    }
    return commits;
  }

  isShownField(name) {
    return this.protocol.fields ? name in this.protocol.fields : isOwnField(name);
  }

  /** Steps at the same time share a stop, so that a broadcast arrives as one. */
  findStops() {
    const isVisible = event => ['start', 'crash', 'pause', 'resume', 'links', 'actor'].includes(event.kind)
      || event.isRelabelled || changesLog(event) || event.fields?.some(([name]) => this.isShownField(name));
    const captions = this.story?.captions.map(({step}) => step);
    const first = captions?.[0] ?? 0;
    const fixed = new Set([first, this.last, ...captions ?? this.actionSteps]);
    // An idle service shows nothing. Without these stops, a lease would expire before a person could act.
    const ticks = this.story || !this.protocol.service ? []
      : this.run.steps.filter(({micros}, at, all) => micros - all[at - 1]?.micros > 100e3);
    const steps = [...new Set([
      ...fixed,
      ...ticks.map(({step}) => step),
      ...this.run.events.filter(isVisible).map(({step}) => step),
      ...this.messages.flatMap(({sent, ended}) => [sent, ended]),
    ])].filter(step => step >= first && step <= this.last).sort((a, b) => a - b);
    return steps.filter((step, at) => fixed.has(step) || this.actionSteps.has(steps[at + 1])
      || this.microsAt(step) != this.microsAt(steps[at + 1]));
  }

  after(step) {
    return this.stops.find(stop => stop > step);
  }

  before(step) {
    return this.stops.findLast(stop => stop < step);
  }

  microsAt(step) {
    return latest(this.run.steps, step)?.micros ?? 0;
  }

  eventsBetween(after, last) {
    const {events} = this.run;
    return events.slice(...[after, last].map(step => bisect(events, event => event.step > step)));
  }

  /** All that is drawn after a step. News are what has changed since the previous caption or stop. */
  scenarioAt(step) {
    const {run} = this;
    const captions = this.story?.captions ?? [];
    const at = captions.findIndex(caption => caption.step == step);
    const previous = this.before(step) ?? step;
    const since = captions[at - 1]?.step ?? previous;
    const members = this.lanes.map(lane => ({
      name: lane.name, node: lane.node, lane,
      label: wordsOf(run.spanAt(lane, step)?.label ?? ''),
      term: latest(lane.states, step)?.label.match(/ t(\d+)$/)?.[1],
      fields: run.stateAt(lane, step).fields,
      oldFields: run.stateAt(lane, since).fields,
      timer: latest(this.timers.get(lane.name), step),
    }));
    for (const client of members.filter(({node, label}) => !node && label.startsWith('holds'))) {
      const hasExpired = timeLeft(client.timer, this.microsAt(step)) === 0;
      if (hasExpired) client.label = `${client.label.replace('holds ', '')}: expired`;
    }
    // No caption is about an append without entries.
    const isTopic = ({send}) =>
      !send || this.isTopic(send, step) && (at < 0 || !send.text.includes('entries: []'));
    return {
      notes: this.notesOf(since, previous, step),
      step, previous, since, members, caption: captions[at], protocol: this.protocol,
      micros: this.microsAt(step),
      nodes: members.filter(member => member.node),
      cut: run.cuts.findLast(({from}) => from <= step)?.links ?? [],
      messages: this.messages.filter(({sent, ended}) => sent <= step && ended > since).filter(isTopic),
      events: this.eventsBetween(previous, step),
      violation: step >= run.last ? run.violation : undefined,
    };
  }

  /** Words beside a node for causes that have no arrow: the request of a person, and a timer that expires. */
  notesOf(since, previous, last) {
    const notes = new Map();
    if (this.protocol.service) return notes;
    for (const {kind, step, node, name, refusal} of this.eventsBetween(since, last)) {
      if (kind == 'request' && this.requestSteps.has(step)) {
        notes.set(`n${node}`, refusal != null ? 'refused' : name == 'Propose' ? 'write' : 'request');
      } else if (kind == 'wake' && step > previous && this.messages.some(({sent}) => sent == step)) {
        notes.set(`n${node}`, 'timeout');
      }
    }
    return notes;
  }

  /** A few sentences on what has happened since the previous stop. */
  narrate({step, previous, messages, events, nodes}) {
    const subjects = new Map();
    const note = (subject, predicate) =>
      subjects.set(predicate, new Set(subjects.get(predicate)).add(subject));
    const sent = messages.filter(message => message.sent > previous);
    for (const {to, label, isLost, isCall, ended} of messages) {
      if (!isCall && ended <= step) note(to, `${isLost ? 'missed' : 'received'} “${label}”`);
    }
    for (const event of events) {
      const isSender = sent.some(message => message.sent == event.step);
      const predicate = event.kind != 'wake' || isSender ? this.predicateOf(event) : undefined;
      if (predicate) note(event.node ? `n${event.node}` : event.name ?? 'The network', predicate);
    }
    for (const {name, fields, oldFields} of this.protocol.panel == 'logs' ? nodes : []) {
      const [now, old] = [fields, oldFields].map(commitOf);
      if (now > old) note(name, `committed entry ${now}`);
    }
    for (const {from, label} of sent) note(from, `sent “${label}”`);
    const sentences = new Map();
    for (const [predicate, names] of [...subjects].slice(0, 5)) {
      const subject = listOf([...names].sort());
      sentences.set(subject, [...sentences.get(subject) ?? [], predicate]);
    }
    return [...sentences].map(([subject, predicates]) => `${subject} ${listOf(predicates)}.`).join(' ')
      || 'Time passes. The trace below has the details.';
  }

  predicateOf(event) {
    const changed = () => `changed to “${wordsOf(event.label).replace(/ t(\d+)$/, ', term $1')}”`;
    switch (event.kind) {
      case 'start': return 'started';
      case 'crash': return 'crashed';
      case 'pause': return 'paused';
      case 'resume': return 'resumed';
      case 'wake': return 'woke on a timer';
      case 'links': return event.cut.length ? 'split' : 'healed';
      case 'actor': return event.label && changed();
      case 'state': return event.isRelabelled && event.label && changed();
      case 'request': return this.requestSteps.has(event.step)
        && (event.refusal == null ? 'accepted a request' : `refused a request: ${event.refusal}`);
      default: return undefined;
    }
  }
}

/** The term of each entry, by its index. */
function entriesOf(fields) {
  const matches = [...(fields.get('log') ?? '').matchAll(/i(\d+)\/t(\d+)/g)];
  return new Map(matches.map(match => match.slice(1).map(Number)));
}

function commitOf(fields) {
  return Number(fields.get('commit')?.slice(1) ?? 0);
}

/** The microseconds until a timer expires, or `undefined` if none is set. */
function timeLeft(timer, micros) {
  return timer?.left_micros == null ? undefined : Math.max(0, timer.micros + timer.left_micros - micros);
}
