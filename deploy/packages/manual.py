"""The manual pages, made from what `quorate --help` prints, and the completions of shells."""

import re
import subprocess
from collections import namedtuple

# `default` and `value` are empty where the help has none. `value` is a word like `path`.
Flag = namedtuple("Flag", "name default value help")
Command = namedtuple("Command", "call help")

# The tools that have a page of their own, with its section. Each page shows what `--help` prints behind these words.
TOOLS = {
    "ctl": (1, ["ctl"]),
    "utl": (1, ["utl"]),
    "config": (1, ["config"]),
    "init": (1, ["init"]),
    "cert": (1, ["cert"]),
    "rehearse": (1, ["rehearse"]),
    "bench": (1, ["bench"]),
    "gateway": (8, ["gateway", "start"]),
    "grpc-proxy": (8, ["grpc-proxy", "start"]),
}


class Manual:
    """The commands and flags of the program."""

    def __init__(self, usage, flags, tools, version, completions):
        self.version = version
        # The script for each shell.
        self.completions = completions
        self.commands = []
        for line in usage.splitlines():
            if found := re.fullmatch(r"  (quorate.*?)  +(\S.*)", line):
                self.commands.append(Command(*found.groups()))
        # Title and flags of each group.
        self.groups = []
        self.notes = []
        for line in flags.splitlines():
            if found := re.fullmatch(r"(\S.*):", line):
                self.groups.append((found[1], []))
            elif found := re.fullmatch(r"  --(\S+) '(.*)'(?: <(.*)>)?", line):
                self.groups[-1][1].append(Flag(found[1], found[2], found[3] or "", []))
            elif line.startswith("    "):
                self.groups[-1][1][-1].help.append(line.strip())
            elif line.strip():
                self.notes.append(line.strip())
        if not self.commands or not any(flags for _, flags in self.groups):
            raise ValueError("the program's --help lists no commands or no flags")
        # The help of each tool, by its word.
        self.tools = {word: text for word, text in tools.items() if word in self.words()}

    @classmethod
    def of(cls, program, version):
        """Asks `program`, which has to run on this machine."""

        def ask(*words):
            return subprocess.run([program, *words, "--help"], capture_output=True, text=True, timeout=60)

        told = ask()
        told.check_returncode()
        tools = {word: ask(*words) for word, (_, words) in TOOLS.items()}
        # Older releases lack some tools.
        tools = {word: tool.stdout for word, tool in tools.items() if tool.returncode == 0}
        scripts = {
            shell: subprocess.check_output([program, "ctl", "completion", shell], text=True, timeout=60)
            for shell in ("bash", "zsh", "fish")
        }
        return cls(told.stderr, told.stdout, tools, version, scripts)

    def words(self):
        """The first words that choose a program, with what it does."""
        words = {}
        for call, text in self.commands:
            word = call.split()[1].strip("[]")
            if not word.startswith(("-", "flags")):
                words.setdefault(word, text)
        return words

    def pages(self):
        """The manual pages by their file names."""
        pages = {"quorate.8": self.page()}
        for word, text in self.tools.items():
            section = TOOLS[word][0]
            pages[f"quorate-{word}.{section}"] = self.tool_page(word, section, text)
        return pages

    def tool_page(self, word, section, text):
        """The page of a tool, with its help as it is printed."""
        name = roff(f"quorate-{word}")
        lines = [f'.TH {name.upper()} {section} "" "Quorate {self.version}"', ".SH NAME"]
        lines += [f"{name} \\- {roff(self.words()[word])}", ".SH DESCRIPTION", ".nf"]
        lines += [roff(line) for line in text.splitlines()]
        lines += [".fi", ".SH SEE ALSO", ".BR quorate (8)"]
        return "\n".join(lines) + "\n"

    def page(self):
        """The manual page quorate(8), in the macros of man(7)."""
        lines = [f'.TH QUORATE 8 "" "Quorate {self.version}"', ".SH NAME"]
        lines += [r"quorate \- distributed key\-value store that takes the place of etcd", ".SH SYNOPSIS"]
        for call, text in self.commands:
            lines += [".TP", f".B {roff(call)}", roff(text)]
        lines += [".SH FLAGS", roff(" ".join(self.notes))]
        for title, flags in self.groups:
            lines.append(f'.SS "{roff(title)}"')
            for flag in flags:
                value = f" \\fI{roff(flag.value)}\\fR" if flag.value else ""
                default = f" Default: {flag.default}." if flag.default else ""
                lines += [".TP", f"\\fB\\-\\-{roff(flag.name)}\\fR{value}", roff(" ".join(flag.help) + default)]
        lines += [".SH FILES"]
        for path, text in FILES.items():
            lines += [".TP", f".I {path}", text]
        lines.append(".SH SEE ALSO")
        lines += [f".BR {roff(f'quorate-{word}')} ({TOOLS[word][0]})," for word in self.tools]
        lines.append("/usr/share/doc/quorate/docs")
        return "\n".join(lines) + "\n"


FILES = {
    "/etc/quorate/quorate.yml": "The configuration of the service.",
    "/etc/quorate/proxy.env": "The flags of the service quorate\\-proxy.",
    "/var/lib/quorate": "The data of the service. No removal of the package deletes it.",
}


def roff(text):
    """`text` without the characters that roff reads as commands."""
    text = text.replace("\\", "\\e").replace("-", "\\-")
    return "\\&" + text if text.startswith((".", "'")) else text
