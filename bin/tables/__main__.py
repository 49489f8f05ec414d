"""Write the stale tables, and print the names of their pages."""

from tables import ROOT, stale_pages

if __name__ == "__main__":
    for page, text in stale_pages().items():
        (ROOT / page).write_text(text)
        print(f"bin/docs: wrote {page}")
