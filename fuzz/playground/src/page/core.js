// The simulator and the engines, as WebAssembly.

class Core {
  /** `lengths` are those of the module's pieces, which `packing.rs` has sorted by length. */
  static async load(lengths) {
    const [packed, pieces] = [await unpack('module'), []];
    let start = 0;
    for (const [at, length] of [...lengths.entries()].sort(([, a], [, b]) => a - b)) {
      pieces[at] = new Uint8Array(packed, start, length);
      start += length;
    }
    const module = await WebAssembly.compile(await new Blob(pieces).arrayBuffer());
    return Object.assign(new Core(), {module});
  }

  /** Plays up to a step. After a panic, the answer has its text, and the next call gets a new instance. */
  async call(address, step) {
    const {exports} = this.instance ??= await WebAssembly.instantiate(this.module);
    const input = new TextEncoder().encode(`${address}&step=${step}`);
    const start = exports.input(input.length);
    new Uint8Array(exports.memory.buffer, start, input.length).set(input);
    const output = () => new TextDecoder()
      .decode(new Uint8Array(exports.memory.buffer, exports.output(), exports.output_length()));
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
    answer.events?.push({
      step: bad, micros: answer.events.at(-1).micros, node: 0, kind: 'violation',
      invariant: 'nothing panics', text,
    });
    return {...answer, steps: bad};
  }
}
