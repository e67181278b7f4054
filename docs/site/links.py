"""Checks the links between the files of a folder. Links to other hosts are not followed."""

import html
import posixpath
import re
from urllib.parse import unquote

# Both generators quote each link and escape `<` in text, so patterns suffice.
LINK = re.compile(r'<(?:a|img|link|script|source)\b[^<>]*? (?:href|src|srcset)="([^"]*)"')
ID = re.compile(r'<\w[^<>]*? id="?([^" >]+)')
# Rustdoc leaves such a page at the private path of an item. Its script passes the fragment on.
REDIRECT = re.compile(r'<meta http-equiv="refresh" content="0;URL=([^"]+)"')
INLINE_SCRIPT = re.compile(r"<script>.*?</script>", re.S)


def is_external(link):
    return link.startswith(("https://", "http://", "mailto:", "data:", "javascript:"))


def resolve(page, link):
    """Returns the path from the top of the folder, and the fragment."""
    path, _, fragment = link.partition("#")
    path = unquote(path.partition("?")[0])
    path = posixpath.normpath(posixpath.join(posixpath.dirname(page), path)) if path else page
    return path, unquote(fragment)


def broken_links(folder):
    """Returns the numbers of pages and of links, and each broken link with its page.

    A link that starts with `/` or names a folder is broken too, because it depends on the host.
    """
    ids, redirects, links = {}, {}, []
    for file in sorted(file for file in folder.rglob("*") if file.is_file()):
        page = file.relative_to(folder).as_posix()
        text = INLINE_SCRIPT.sub("", file.read_text("utf-8")) if file.suffix == ".html" else ""
        ids[page] = {"", *(unquote(html.unescape(name)) for name in ID.findall(text))}
        if redirect := REDIRECT.search(text):
            redirects[page], _ = resolve(page, redirect[1])
        links += [
            (page, html.unescape(link)) for link in sorted(set(LINK.findall(text))) if not is_external(link)
        ]

    def works(page, link):
        path, fragment = resolve(page, link)
        path = redirects.get(path, path)
        # Rustdoc links to a range of lines, such as #10-20.
        names = fragment.split("-") if re.fullmatch(r"\d+-\d+", fragment) else [fragment]
        return path in ids and ids[path].issuperset(names)

    pages = sum(page.endswith(".html") for page in ids) - len(redirects)
    return pages, len(links), [link for link in links if not works(*link)]
