"""Makes the pages of the site. A file of the repository gets a page if a document links to it."""

import itertools
import posixpath
import re
import shutil
from html import escape, unescape
from pathlib import Path, PurePosixPath
from string import Template
from urllib.parse import quote

import pygments
from links import LINK, is_external, resolve
from markdown_it import MarkdownIt
from mdit_py_plugins.anchors import anchors_plugin
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, get_lexer_by_name, get_lexer_for_filename
from pygments.util import ClassNotFound

HERE = Path(__file__).parent
LAYOUT = Template((HERE / "layout.html").read_text("utf-8"))
INDEX = "docs/README.md"
KINDS = ("guides", "reference", "decisions")
PICTURES = (".svg", ".png")


def highlight(code, find_lexer, name):
    try:
        lexer = find_lexer(name)
    except ClassNotFound:
        lexer = TextLexer()
    return pygments.highlight(code, lexer, HtmlFormatter(nowrap=True))


def highlight_block(code, info, _attributes):
    language = info.split(",")[0]
    if language == "rust":
        # As in rustdoc, these lines are only for the test of the block.
        code = re.sub(r"(?m)^ *#( .*)?\n", "", code)
    return highlight(code, get_lexer_by_name, language)


MARKDOWN = MarkdownIt("commonmark", {"highlight": highlight_block}).enable(["table", "strikethrough"])
MARKDOWN.use(anchors_plugin, max_level=6)


def relative(page, target):
    return quote(posixpath.relpath(target, posixpath.dirname(page) or "."))


def text_of(markup):
    return re.sub("<[^>]+>", "", markup)


def replace_links(markup, change):
    def replace(match):
        link = unescape(match[1])
        if is_external(link) or link.startswith("#"):
            return match[0]
        return f'{markup[match.start() : match.start(1)]}{escape(change(link))}"'

    return LINK.sub(replace, markup)


def fix_rustdoc(file):
    """Returns a page without the links that rustdoc leaves broken by design."""
    # A summary that comes from another crate keeps the Rust paths of its links.
    text = re.sub(r'<a href="\w[\w:()]*(?:#[\w-]+)?">(.*?)</a>', r"\1", file.read_text("utf-8"))
    # A trait that no crate implements has no list of implementors.
    script = r'<script src="([./]*(?:trait|type)\.impl/[^"]+)"[^>]*></script>'
    return re.sub(script, lambda match: match[0] * (file.parent / match[1]).exists(), text)


class Site:
    """A `source` is a path in the repository, and a `page` is a path in the output."""

    def __init__(self, root, output, files):
        self.root, self.output, self.files = root, output, set(files)
        self.folders = {str(folder) for file in files for folder in PurePosixPath(file).parents}
        self.wanted = {"README.md", *(file for file in files if re.fullmatch(r"docs/.*\.md", file))}
        self.sections = self.read_index()

    def read(self, source):
        return (self.root / source).read_text("utf-8")

    def write(self, page, text):
        (self.output / page).parent.mkdir(parents=True, exist_ok=True)
        (self.output / page).write_text(text, "utf-8")

    def read_index(self):
        """Returns each heading of the index, with the names of the documents that it links to."""
        parts = re.split("<h2[^>]*>(.*?)</h2>", MARKDOWN.render(self.read(INDEX)))
        sections = []
        for heading, body in zip(["Overview", *parts[1::2]], parts[::2]):
            documents = {}
            for link, name in re.findall(r'<a href="([^":#]+\.md)">(.*?)</a>', body, re.S):
                documents.setdefault(resolve(INDEX, link)[0], name[0].upper() + name[1:])
            if documents:
                sections.append((text_of(heading), documents))
        return sections

    def page_of(self, source):
        # Many hosts hide names that begin with a dot.
        path = re.sub(r"(^|/)\.(?=\w)", r"\1dot-", source)
        if source in self.folders:
            return f"source/{path}/index.html"
        if source.endswith(".md"):
            return re.sub(r"\bREADME$", "index", path.removesuffix(".md")) + ".html"
        return path if source.endswith(PICTURES) else f"source/{path}.html"

    def link(self, page, source, link):
        """Translates a link in `source` for `page`. A broken one is left for the check to report."""
        target, fragment = resolve(source, link)
        if target not in self.files and target not in self.folders:
            return link
        self.wanted.add(target)
        return relative(page, self.page_of(target)) + (f"#{fragment}" if fragment else "")

    def navigation(self, page):
        def item(source, name):
            current = ' aria-current="page"' * (self.page_of(source) == page)
            return f'<a href="{relative(page, self.page_of(source))}"{current}>{name}</a>'

        def items(documents):
            for kind, group in itertools.groupby(documents, lambda source: PurePosixPath(source).parent.name):
                yield f"<small>{kind}</small>" if kind in KINDS else "<small></small>"
                yield from (item(source, documents[source]) for source in group)

        return "\n".join(
            f"<details{' open' * (page in map(self.page_of, documents))}><summary>{heading}</summary>"
            f"{''.join(items(documents))}</details>"
            for heading, documents in self.sections
        )

    def write_page(self, page, body):
        heading = re.search("<h1[^>]*>(.*?)</h1>", body)
        title = " · ".join(dict.fromkeys([text_of(heading[1]) if heading else page, "quorate"]))
        top, navigation = "../" * page.count("/"), self.navigation(page)
        self.write(page, LAYOUT.substitute(title=title, top=top, navigation=navigation, body=body))

    def render(self, source):
        if source in self.folders:
            return self.render_folder(source)
        if source.endswith(".md"):
            return MARKDOWN.render(self.read(source))
        code = highlight(self.read(source), get_lexer_for_filename, source)
        return f'<h1 class="path">{escape(source)}</h1><pre><code>{code}</code></pre>'

    def render_folder(self, source):
        """Links to the text files. Inner folders are only named, or one link would publish the whole tree."""
        items = []
        for child in sorted(path for path in self.files | self.folders if posixpath.dirname(path) == source):
            name = escape(posixpath.basename(child)) + "/" * (child in self.folders)
            is_linked = child in self.files and self.is_text(child)
            items.append(f'<a href="{relative(source, child)}">{name}</a>' if is_linked else name)
        return f'<h1 class="path">{escape(source)}/</h1><ul>{"".join(f"<li>{item}" for item in items)}</ul>'

    def is_text(self, source):
        try:
            return "\0" not in self.read(source)
        except (UnicodeDecodeError, IsADirectoryError):
            return False

    def add_documents(self):
        """Adds the README, the documentation, and all that they or the API reference link to."""
        self.write("style.css", (HERE / "style.css").read_text("utf-8"))
        # Otherwise GitHub Pages leaves out names that begin with an underscore.
        self.write(".nojekyll", "")
        done = set()
        while source := min(self.wanted - done, default=None):
            done.add(source)
            page = self.page_of(source)
            if source.endswith(PICTURES):
                (self.output / page).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(self.root / source, self.output / page)
            else:
                self.write_page(
                    page, replace_links(self.render(source), lambda link: self.link(page, source, link))
                )

    def add_playground(self, file):
        pages = {"Home": "index.html", "Docs": "docs/index.html", "API": "api/index.html"}
        links = " ".join(f'<a href="{page}">{name}</a>' for name, page in pages.items())
        self.write("playground.html", file.read_text("utf-8").replace("<!-- links of the site -->", links))

    def add_api(self, folder, libraries):
        shutil.copytree(folder, self.output / "api", ignore=shutil.ignore_patterns(".*"))
        for file in (self.output / "api").rglob("*.html"):
            file.write_text(fix_rustdoc(file), "utf-8")
        items = [f"- [`{package}`]({name}/index.html): {about}" for package, name, about in libraries]
        self.write_page("api/index.html", MARKDOWN.render("\n".join(["# API reference", *items])))
