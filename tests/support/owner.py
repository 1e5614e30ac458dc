"""A site's state directory, and the commands that its owner types."""

import json

from edge.home import Home
from fl import cli

PATIENTS = "patient,age,ill\n" + "".join(f"P{n // 2},{30 + n},{n % 2}\n" for n in range(60))


class Owner:
    """Runs ``fl site`` commands in this process, on a state directory with a ``site.toml``."""

    def __init__(self, directory, capsys):
        self.directory, self.home, self._capsys = directory, Home(directory / "site"), capsys
        self.home.path.mkdir()
        self.configure()

    def configure(self, more=""):
        """Write ``site.toml`` with further keys."""
        self.home.site_file.write_text(f'id = "berlin"\ngateways = ["127.0.0.1:9"]\n{more}')

    def run(self, *words, status=0):
        """Run a command, check its exit status, and return stdout and stderr with whitespace collapsed."""
        actual = cli.run(["site", *map(str, words), "--home", str(self.home.path)])
        self.output = self._capsys.readouterr()
        assert actual == status, self.output
        return " ".join(f"{self.output.out} {self.output.err}".split())

    def json(self, *words, status=0):
        """Run a command with ``--json`` and return its document."""
        self.run(*words, "--json", status=status)
        return json.loads(self.output.out)

    def table(self, name, text=PATIENTS):
        """Write a directory with one table, by default of 60 rows about 30 people, and return the directory."""
        (self.directory / name).mkdir()
        (self.directory / name / "t.csv").write_bytes(text.encode())
        return self.directory / name

    def pin_key(self):
        """Create an owner's key, pin it at the site, and return its file."""
        key = self.directory / "owner.key"
        assert cli.run(["site", "key", str(key)]) == 0
        self.home.keys.mkdir(exist_ok=True)
        (self.home.keys / "policy.pub").write_text(self._capsys.readouterr().out.split()[-1])
        return key

    def sign(self, path, key):
        """Sign a policy or datasets file."""
        assert cli.run(["site", "policy", "sign", str(path), "--key", str(key)]) == 0
        self._capsys.readouterr()
