"""Write the generated files."""

from scripts.reference.files import generate

for path, content in generate().items():
    path.write_text(content, encoding="utf-8")
