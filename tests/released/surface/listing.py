"""The listing: the facts about a release that its users may rely on, and how two listings are compared.

A fact belongs to a subject, such as a public path or a feature. Facts are worded so that a compatible change only adds
some: for example, the variants of an exhaustive enum are one fact, which a new variant replaces.
"""

from collections import defaultdict

Fact = tuple[str, str]
Listing = set[Fact]

# Facts that start with one of these words share a line in the file.
FOLDED = ("enables", "implements", "provides")


def dump(listing: Listing) -> str:
    subjects: dict[str, list[str]] = defaultdict(list)
    for subject, text in sorted(listing):
        lines = subjects[subject]
        verb, _, rest = text.partition(" ")
        if verb in FOLDED and lines and lines[-1].startswith(f"{verb} "):
            lines[-1] += f" | {rest}"
        else:
            lines.append(text)
    return "".join("\n\t".join([subject, *lines]) + "\n" for subject, lines in subjects.items())


def parse(text: str) -> Listing:
    listing: Listing = set()
    subject = ""
    for line in text.splitlines():
        verb, _, rest = line.strip().partition(" ")
        if not line.startswith("\t"):
            subject = line
        elif verb in FOLDED:
            listing.update((subject, f"{verb} {name}") for name in rest.split(" | "))
        else:
            listing.add((subject, line.strip()))
    return listing


def amend(listing: Listing, changes: str) -> Listing:
    """Applies reviewed changes, which have the format that `compare` reports."""
    amended = set(listing)
    for line in changes.splitlines():
        if not line or line.startswith("#"):
            continue
        subject, _, text = line[2:].partition(": ")
        if line.startswith("+ "):
            amended.add((subject, text))
        elif line.startswith("- ") and (subject, text) in amended:
            amended.remove((subject, text))
        else:
            raise SystemExit(f"this change does not apply to the release: {line}")
    return amended


def topic(fact: Fact) -> Fact:
    """Returns the subject and the first word, which is `.name` for a field, variant or associated item."""
    return fact[0], fact[1].split(" ")[0]


def compare(released: Listing, current: Listing) -> tuple[list[str], list[str]]:
    """Returns the released facts that no longer hold, with their replacements, and the new hidden items."""
    lost = {fact for fact in released - current if topic(fact)[1] != "hidden"}
    added = current - released
    changed = set(map(topic, lost))
    broken = sorted(lost) + sorted(fact for fact in added if topic(fact) in changed)
    broken.sort(key=topic)

    known = set(map(topic, released))

    def is_growth(fact: Fact) -> bool:
        subject, word = topic(fact)
        is_new_member = word.startswith(".") and (subject, word) not in known
        return word == "hidden" or (is_new_member and (subject, "hidden") in current)

    def report(facts: list[Fact]) -> list[str]:
        return [f"{'-' if fact in lost else '+'} {fact[0]}: {fact[1]}" for fact in facts]

    return report(broken), report(sorted(filter(is_growth, added)))
