// The report: runs that have ended.

async function main() {
  const page = JSON.parse(new TextDecoder().decode(await unpack('page')));
  if (page.version != TRACE_VERSION) throw Error(`Its trace has version ${page.version}. Make the report again.`);
  const runs = [];
  let chosen = 0;
  const view = window.view = new View({onMove: () => history.replaceState(null, '', `#run=${chosen}&step=${view.cursor}`)});

  function open(number, step) {
    chosen = page.runs[number] ? number : 0;
    const run = runs[chosen] ??= new Run(page.runs[chosen]);
    document.title = `${page.title}: ${run.violation?.invariant ?? 'no violation'}`;
    $('top').replaceChildren(make('b', {}, page.title),
      ...page.runs.map(({about}, number) => button(about, () => open(number), {'aria-pressed': String(number == chosen)})),
      make('span', {class: 'end'}, run.test && copyButton('Copy as test', () => run.test)));
    view.subject = run.findSubject();
    const focus = ({target}) => [view.subject = target.value.split(' ').filter(Boolean), view.show(run, view.cursor)];
    $('controls').replaceChildren(
      make('label', {}, 'Show only what mentions ', make('input', {id: 'subject', size: 12, value: view.subject.join(' '), placeholder: 'anything', input: focus})),
      page.repeat && make('code', {class: 'dim end'}, `repeat: ${page.repeat}`));
    if (run.violation) showViolation(run.violation);
    else $('title').textContent = 'No invariant is violated';
    $('cause').replaceChildren(...explainCause(run));
    // The window ends with the violation if it then has the cause too.
    Object.assign(view, {selected: null, first: Infinity, run});
    view.filter();
    view.first = view.columns.length - 1 + MARGIN - Math.floor(($('lanes').clientWidth - LEFT - RIGHT) / COLUMN);
    view.show(run, Number.isFinite(step) ? step : run.cause?.step ?? (run.violation ? run.last : 0));
  }

  function explainCause({cause, steps, last, violation}) {
    if (!violation) return [];
    const toEnd = button(`Go to the violation, step ${last}`, () => view.go(last));
    if (!cause) return [toEnd];
    const [run, percent] = [runs[chosen], share => `${Math.round(100 * share)} %`];
    const events = steps.find(({step}) => step == cause.step)?.events.filter(event => event.kind != 'state') ?? [];
    const decisive = events.filter(event => ['pause', 'crash', 'links', 'fault'].includes(event.kind) || ['lost', 'cut'].includes(event.fate));
    const said = fit((decisive.length ? decisive : events.slice(0, 1)).slice(0, 2).map(event => run.say(event)).join('; '), 330);
    return [button(`Go to the turning point, step ${cause.step}`, () => view.go(cause.step)), ' ', toEnd,
      ` Before step ${cause.step}, ${percent(cause.before)} of other futures fail, and ${percent(cause.after)} after it${said && `: ${said}`}`];
  }

  const follow = () => {
    const address = new URLSearchParams(location.hash.slice(1));
    open(Number(address.get('run')), parseInt(address.get('step')));
  };
  addEventListener('hashchange', follow);
  follow();
}

main().catch(showFailure).finally(() => document.body.dataset.ready = '');
