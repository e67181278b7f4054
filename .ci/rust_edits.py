"""Finds statements in Rust source, and applies the changes of `.ci/rules` to them. For `.ci/mutants`."""

import collections
import re

TOKEN = re.compile(
    r"""(?P<skip>\s+|//[^\n]*|/\*.*?\*/) | b?r(?P<hashes>\#*)".*?"(?P=hashes) | b?"(?:\\.|[^"\\])*"
    | b?'(?:\\[^']+|[^'\\])' | '\w+ | \$?\w+ | \.\.[.=]? | [-=]> | :: | && | \|\| | [-+*/%^&|=!<>]= | .""",
    re.X | re.S,
)
PAIRS = {"(": ")", "[": "]", "{": "}"}
BLOCKS = {"if", "else", "match", "while", "for", "loop", "unsafe", "{", "fn", "impl", "struct", "enum"}
Token = collections.namedtuple("Token", "text start end")
# The tokens from `start` to `end` become the text `new`.
Edit = collections.namedtuple("Edit", "start end new")


class Source:
    """The tokens of a piece of Rust, and for each opening bracket the token that closes it."""

    def __init__(self, text):
        self.text = text
        found = (match for match in TOKEN.finditer(text) if not match["skip"])
        self.tokens = [Token(match[0], match.start(), match.end()) for match in found]
        self.closing, opened = {}, []
        for at, token in enumerate(self.tokens):
            is_in_turbofish = bool(opened) and self.word(opened[-1]) == "<"
            if token.text in PAIRS or token.text == "<" and (is_in_turbofish or self.word(at - 1) == "::"):
                opened.append(at)
            elif token.text in PAIRS.values() and opened or token.text == ">" and is_in_turbofish:
                self.closing[opened.pop()] = at

    def word(self, at):
        return self.tokens[at].text if at < len(self.tokens) else ""

    def after(self, at):
        """The place after a token, or after the brackets that it opens."""
        return self.closing.get(at, at) + 1

    def slice(self, start, end):
        return self.text[self.tokens[start].start : self.tokens[end - 1].end] if start < end else ""

    def level(self, start, end):
        """The places from `start` to `end` that are in no further brackets."""
        while start < end:
            yield start
            start = self.after(start)

    def end_of_block(self, start):
        while start < len(self.tokens) and self.word(start) not in PAIRS.values():
            start = self.after(start)
        return start

    def end(self, start):
        """The end of the statement, match arm, field or operand that begins at `start`."""
        if self.word(start) in ("&&", "||"):
            stops, at = {"&&", "||", ";", ",", "{", "=>"}, start + 1
            while self.word(at) not in stops and at < self.end_of_block(start):
                at = self.after(at)
            return at
        at, limit, body, is_arm = start, self.end_of_block(start), self.body(start), False
        while at < limit:
            word, here, at = self.word(at), at, self.after(at)
            if word == ";" or word == "," and self.word(start) != "let":
                return at
            if word == "=>" and self.word(at) == "{":
                at = self.after(at)
                return at + (self.word(at) == ",")
            is_arm |= word == "=>"
            if here == body and not is_arm:
                if self.word(at) != "else":
                    return at
                body = self.body(at)
        return limit

    def body(self, start):
        """The brace that opens the body of an item or of an expression such as `if`."""
        words = [self.word(at) for at in range(start, start + 3)]
        if words[0] not in BLOCKS and not (words[0] in ("pub", "const") and "fn" in words):
            return None
        at, is_pattern = start, False
        while at < len(self.tokens) and (is_pattern or self.word(at) != "{"):
            is_pattern = self.word(at) == "let" or is_pattern and self.word(at) != "="
            at = self.after(at)
        return at

    def function(self, place):
        """The `fn` of the innermost function around a place, or `None`."""
        functions = (at for at in reversed(range(place)) if self.word(at) == "fn")
        return next((at for at in functions if self.body(at) < place < self.after(self.body(at))), None)

    def block(self, start, end):
        """The brace of the innermost block of statements around these tokens, which are in a function."""
        for at in sorted(
            (at for at, closing in self.closing.items() if at < start and end <= closing), reverse=True
        ):
            words = {self.word(inner) for inner in self.level(at + 1, self.closing[at])}
            is_list = "=>" in words or "," in words and ";" not in words or self.word(at + 2) == ":"
            is_pattern = self.word(self.after(at)) in ("=", "=>", ")", "|", "if") and ";" not in words
            if (
                at == self.body(self.function(start))
                or self.word(at) == "{"
                and not is_list
                and not is_pattern
            ):
                return at

    def statements(self, block):
        """Where the statements of a block begin, and where the last one ends.

        Relies on the line breaks of rustfmt.
        """

        def begins(at):
            is_on_new_line = "\n" in self.text[self.tokens[at - 1].end : self.tokens[at].start]
            is_name = self.word(at).isidentifier() and self.word(at) not in ("else", "in", "as")
            return (
                at == block + 1
                or self.word(at - 1) == ";"
                or self.word(at - 1) == "}"
                and is_on_new_line
                and is_name
            )

        return [*filter(begins, self.level(block + 1, self.closing[block])), self.closing[block]]


def value(source, start, end):
    """The condition of an `if`, `while` or match arm, an operand, or else the value of the statement."""
    places = {source.word(at): at for at in reversed([*source.level(start, end)])}
    if source.word(start) in ("if", "while"):
        return start + 1, source.body(start)
    if source.word(start) in ("&&", "||"):
        return start + 1, end
    if "=>" in places:
        return (
            (places["if"] + 1, places["=>"])
            if places.get("if", end) < places["=>"]
            else (places["=>"] + 1, end - 1)
        )
    first = next((places[word] + 1 for word in ("=", "|=", "+=", "return") if word in places), start)
    return first, end - (source.word(end - 1) in (";", ","))


def match(source, pattern, at, end, found):
    """Matches tokens from `at` on; `$1` stands for as few as possible, with their brackets, or for the rest.

    Returns where they end.
    """
    if not pattern:
        return at, found
    word, rest = pattern[0], pattern[1:]
    if word[0] != "$":
        return match(source, rest, at + 1, end, found) if at < end and source.word(at) == word else None
    if word in found:
        known = [token.text for token in Source(found[word]).tokens]
        return match(source, known + rest, at, end, found)
    if not rest:
        return end, found | {word: source.slice(at, end)}
    to = at
    while to <= end:
        result = match(source, rest, to, end, found | {word: source.slice(at, to)})
        if result or to == end or source.word(to) in PAIRS.values():
            return result
        to = source.after(to)
    return None


def edit_rule(source, offset, change):
    """The edit of the code below the comment at `offset`, or `None` if the change does not apply there."""
    start = next(at for at, token in enumerate(source.tokens) if token.start >= offset)
    # Above `} else if`, the rule is that branch.
    start += 2 * (source.word(start) == "}" and source.word(start + 1) == "else")
    end = source.end(start)
    if change == "delete":
        return Edit(start, end, "")
    if change == "swap":
        last = source.end(end)
        return Edit(start, last, source.slice(end, last) + " " + source.slice(start, end))
    if change in ("true", "false"):
        start, end = value(source, start, end)
        has_names = source.word(start) == "let" and change == "false"
        return Edit(start, end, source.slice(start, end) + " && false" if has_names else change)
    # What follows the statement belongs to it if the pattern says so.
    spans_statements = re.search(r"[;,].*\S.*~>", change)
    limit = source.end_of_block(start) if spans_statements else end
    return next(replacements(source, start, limit, change), None)


def replacements(source, start, end, change):
    """An edit for each place where `OLD ~> NEW` applies."""
    old, arrow, new = change.partition("~>")
    pattern = [token.text for token in Source(old).tokens]
    for at in range(start, end) if arrow else ():
        if found := match(source, pattern, at, end, {}):
            yield Edit(at, found[0], re.sub(r"\$\d", lambda name: found[1][name[0]], new.strip()))
