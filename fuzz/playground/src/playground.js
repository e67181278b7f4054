// The playground: the run follows from the list of actions, and the core in WebAssembly computes it.

/** Steps that are computed beyond the cursor, and the last step of any session. */
const [AHEAD, MAX_STEPS] = [400, 20000];
const SPEEDS = {slow: 700, normal: 250, fast: 60};
const INVITATION = 'Click a node to crash it, cut it off or send it a request; click a message on its way to lose it.';

class Core {
  static async load() {
    return Object.assign(new Core(), {module: await WebAssembly.compile(await unpack('module'))});
  }

  /** Plays a session up to a step. After a panic, the answer has its text, and the next call gets a new instance. */
  async call(address, step) {
    const {exports} = this.instance ??= await WebAssembly.instantiate(this.module);
    const input = new TextEncoder().encode(`${address}&step=${step}`);
    const start = exports.input(input.length);
    new Uint8Array(exports.memory.buffer, start, input.length).set(input);
    const output = () => new TextDecoder().decode(new Uint8Array(exports.memory.buffer, exports.output(), exports.output_length()));
    try {
      exports.answer();
    } catch {
      this.instance = null;
      return {panic: output() || 'it has run out of memory'};
    }
    return JSON.parse(output());
  }

  /** As `call`, but a panic becomes a violation at the first step that has it. */
  async play(address, step) {
    let answer = await this.call(address, step);
    if (!answer.panic) return answer;
    let [good, bad, text] = [-1, step, answer.panic];
    answer = {error: text};
    while (bad - good > 1) {
      const middle = (good + bad) >> 1;
      const tried = await this.call(address, middle);
      if (tried.panic) [bad, text] = [middle, tried.panic];
      else [good, answer] = [middle, tried];
    }
    answer.events?.push({step: bad, micros: answer.events.at(-1).micros, node: 0, kind: 'violation', invariant: 'nothing panics', text});
    return {...answer, steps: bad};
  }
}

class Playground {
  constructor(index, core) {
    Object.assign(this, {index, core, speed: 'normal', goal: null, node: null, work: Promise.resolve()});
    this.view = new View({isLive: true, onMove: () => this.onMove()});
    this.view.onLane = lane => lane.node && this.choose(lane.node);
    this.view.onSelect = () => [this.node, this.goal] = [null, null];
    addEventListener('hashchange', () => this.queue(() => this.follow(location.hash.slice(1))));
    addEventListener('keydown', key => {
      if (key.key.startsWith('Arrow')) this.run(null);
      if (key.key == ' ' && key.target == document.body) [key.preventDefault(), this.run(this.goal ? null : Infinity)];
    });
    this.tick();
  }

  /** Changes of the session take turns. */
  queue(change) {
    return this.work = this.work.then(change).catch(showFailure);
  }

  get address() {
    const {machine, nodes, seed, actions} = this.session;
    return `machine=${machine}&nodes=${nodes}${seed == null ? '' : `&seed=${seed}`}&actions=${actions.join()}`;
  }

  /** Opens a link. A damaged one leads to the first screen. */
  async follow(link) {
    const given = new URLSearchParams(link);
    const problem = link && await this.open(given, Math.max(0, parseInt(given.get('step')) || 0), this.index.stories[given.get('story')]);
    if (!link || problem) [await this.open(new URLSearchParams('machine=raft&nodes=3'), 0), this.run(Infinity)];
    const isOther = given.has('version') && given.get('version') != this.index.version;
    $('notice').textContent = problem ? `This link is damaged: ${problem}. Here is a new cluster instead.`
      : isOther ? 'This link is from another version of quorate, so its run may differ here.' : '';
  }

  /** Begins a session, and returns what is wrong with it. */
  async open(given, step, story) {
    const [machine, nodes, seed] = ['machine', 'nodes', 'seed'].map(name => given.get(name));
    this.session = {machine, nodes, seed, actions: (given.get('actions') ?? '').split(',').filter(Boolean)};
    Object.assign(this, {story: story?.replay == this.address ? story : null, goal: null, node: null});
    Object.assign(this.view, {selected: null, first: 0, folds: Boolean(this.story)});
    $('notice').textContent = '';
    const problem = await this.replay(step);
    if (!problem) this.drawSettings();
    return problem;
  }

  async replay(cursor) {
    const until = Math.min(MAX_STEPS, cursor + Math.max(AHEAD, cursor >> 1));
    const played = await this.core.play(this.address, until);
    if (played.error) return played.error;
    Object.assign(this, {played, hasEnded: played.steps < until || until == MAX_STEPS});
    this.view.show(new Run(played), cursor);
  }

  /** Acts after the cursor. What had happened later is forgotten. */
  act(verb, number) {
    return this.queue(() => {
      const step = this.view.cursor + 1;
      this.session.actions = [...this.session.actions.filter(action => parseInt(action) < step), `${step}:${verb}:${number}`];
      Object.assign(this, {story: null, node: null});
      this.view.selected = null;
      return this.replay(step).then(() => this.run(Infinity));
    });
  }

  /** Plays up to a step, or pauses. */
  run(goal) {
    this.goal = goal;
    this.drawControls();
  }

  tick() {
    this.queue(() => {
      const {view, goal} = this;
      if (goal == null) return;
      if (view.cursor >= Math.min(goal, view.run.last)) return this.run(null);
      view.go(Math.min(goal, view.columns[Math.floor(view.position(view.cursor)) + 1] ?? view.run.last));
    }).then(() => setTimeout(() => this.tick(), SPEEDS[this.speed]));
  }

  choose(node) {
    [this.node, this.goal, this.view.selected] = [this.node == node ? null : node, null, null];
    this.view.go(this.view.cursor);
  }

  onMove() {
    const {view, story} = this;
    const told = story ? `&story=${this.index.stories.indexOf(story)}` : '';
    // Browsers limit how often the address may change.
    if (this.goal == null) history.replaceState(null, '', `#version=${this.index.version}&${this.address}${told}&step=${view.cursor}`);
    if (view.isViolationVisible) showViolation(view.run.violation);
    else [$('title').textContent, $('seen').textContent] = [story?.title ?? 'quorate playground', story ? '' : INVITATION];
    this.drawCaption();
    this.drawControls();
    this.drawMenu();
    const isNearEnd = () => !this.hasEnded && !view.run.violation && view.cursor + AHEAD / 2 > this.played.steps;
    if (isNearEnd()) this.queue(() => isNearEnd() && this.replay(view.cursor));
  }

  drawSettings() {
    const {index: {machines, stories}, session, story} = this;
    const menu = (name, options, chosen, change) => make('select', {'aria-label': name, id: name, change: event => this.queue(() => change(event.target.value))},
      options.map(([value, text]) => make('option', {value, selected: value == chosen}, text)));
    const begin = async changes => {
      const next = {...session, ...changes};
      const {calm, seeded} = machines.find(({name}) => name == next.machine);
      const seed = !seeded ? null : calm ? next.seed : next.seed ?? 1;
      const problem = await this.open(new URLSearchParams({machine: next.machine, nodes: next.nodes, ...seed != null && {seed}}), 0);
      if (problem) [await this.open(new URLSearchParams({machine: 'raft', nodes: 3}), 0), $('notice').textContent = `That is not possible: ${problem}.`];
      this.run(Infinity);
    };
    const tell = number => stories[number] && this.open(new URLSearchParams(stories[number].replay), stories[number].captions[0].step, stories[number]);
    $('top').replaceChildren(
      menu('story', [['', 'Choose a story…'], ...stories.map(({title}, number) => [String(number), title])], String(story ? stories.indexOf(story) : ''), tell),
      make('span', {class: 'dim'}, 'or'),
      menu('machine', machines.map(({name, about}) => [name, `${name}: ${about}`]), session.machine, machine => begin({machine})),
      menu('nodes', [2, 3, 4, 5, 7].map(count => [count, `${count} nodes`]), session.nodes, nodes => begin({nodes})),
      make('label', {}, 'faults of seed ', make('input', {id: 'seed', size: 6, placeholder: 'none', value: session.seed, inputmode: 'numeric',
        change: ({target}) => this.queue(() => begin({seed: target.value.trim() || null}))})));
  }

  drawCaption() {
    const captions = this.story?.captions.map(({step, text}) => [step, text]) ?? [];
    const at = Math.max(0, captions.findLastIndex(([step]) => step <= this.view.cursor));
    // While the story plays, it shows the caption that it is heading for.
    const shown = captions[at]?.[0] < this.view.cursor && this.goal == captions[at + 1]?.[0] ? at + 1 : at;
    $('caption').hidden = !this.story;
    this.keep('caption', [this.story?.title, shown], () => !this.story ? [] : [
      button('Back', () => [this.run(null), this.view.go(captions[shown - 1][0])], {disabled: shown == 0}),
      button('Next', () => [this.run(captions[shown + 1][0]), this.view.go(Math.max(this.view.cursor, captions[shown][0]))], {id: 'next', disabled: shown + 1 == captions.length}),
      make('span', {}, make('span', {class: 'dim'}, `${shown + 1}/${captions.length} `), captions[shown][1])]);
  }

  drawControls() {
    const step = columns => () => [this.run(null), this.view.move(columns)];
    const isOver = this.hasEnded && this.view.cursor >= this.view.run.last && !this.view.run.violation;
    this.keep('controls', [this.goal == null, this.speed, isOver], () => [
      button('◀ Step back', step(-1), {id: 'back'}),
      button(this.goal == null ? 'Play' : 'Pause', () => [this.run(this.goal == null ? Infinity : null), this.onMove()], {id: 'play', style: 'width: 70px'}),
      button('Step ▶', step(1), {id: 'step'}),
      ...Object.keys(SPEEDS).map(speed => button(speed, () => [this.speed = speed, this.drawControls()], {'aria-pressed': String(speed == this.speed)})),
      isOver ? make('span', {class: 'dim'}, this.view.run.last < MAX_STEPS - AHEAD ? 'Nothing more happens by itself.' : 'The session ends here.') : '',
      make('span', {class: 'end'}, copyButton('Copy link', () => [this.run(null), this.onMove(), location.href][2]), ' ',
        copyButton('Copy as test', async () => (await this.core.play(this.address, this.view.cursor)).test))]);
    if (this.goal == null && !location.hash.endsWith(`&step=${this.view.cursor}`)) this.onMove();
  }

  /** A button for each node, and the actions for the node or the message that is chosen. */
  drawMenu() {
    const {view, node} = this;
    const lanes = [...view.run.lanes.values()].filter(lane => lane.node);
    const label = node && view.run.spanAt(lanes[node - 1], view.cursor)?.label;
    const done = this.session.actions.map(action => action.split(':')).filter(([step]) => step <= view.cursor);
    const isStalled = done.findLast(([, verb, number]) => verb.endsWith('syncs') && number == node)?.[1] == 'hold_syncs';
    const message = view.run.messages.get(view.selected);
    const isInFlight = message?.send.fate == 'delivered' && message.send.step <= view.cursor && !message.ends.some(end => end.step <= view.cursor);
    const isCut = view.run.cuts.findLast(({from}) => from <= view.cursor)?.links.length > 0;
    const actions = view.isViolationVisible ? [] : message ? isInFlight ? [['lose'], ['delay'], ['duplicate']] : []
      : !node ? [] : label == 'down' ? [['restart']] : [['crash'], [label == 'paused' ? 'resume' : 'pause'], ['isolate'], ['wake', 'expire its timer'],
        isStalled ? ['release_syncs', 'repair its disk'] : ['hold_syncs', 'stall its disk'], ...this.played.requests.map(name => [name, `▼ ${name.replaceAll('-', ' ')}`])];
    $('menu').hidden = false;
    this.keep('menu', [lanes.length, node, view.selected, actions, isCut], () => [
      ...lanes.map(lane => button(lane.name, () => this.choose(lane.node), {'aria-pressed': String(lane.node == node), 'data-node': lane.node})),
      isCut && !view.isViolationVisible ? button('heal all links', () => this.act('heal', 0)) : '',
      message ? make('span', {}, `${message.send.name} from n${message.send.node}${isInFlight ? ':' : ' is not on its way. Step back to catch it.'}`) : node ? ':' : '',
      ...actions.map(([verb, text]) => button(text ?? verb, () => this.act(verb, message ? view.selected : node), {'data-verb': verb}))]);
  }

  /** Draws an element again only if its key has changed: a button that is replaced during a click misses it. */
  keep(id, key, children) {
    if ($(id).dataset.key != JSON.stringify(key)) $(id).replaceChildren(...children());
    $(id).dataset.key = JSON.stringify(key);
  }
}

async function main() {
  document.title = 'quorate playground';
  const index = JSON.parse(new TextDecoder().decode(await unpack('index')));
  const playground = window.playground = new Playground(index, await Core.load());
  await playground.queue(() => playground.follow(location.hash.slice(1)));
}

main().catch(showFailure).finally(() => document.body.dataset.ready = '');
