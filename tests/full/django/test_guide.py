"""The code of the Django guide works as written, in a project that Django's own commands create."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster.processes import running_cluster
from tests.support.documentation.pages import blocks, page
from tests.support.waiting import PATIENCE_S, wait_until

GUIDE_ENDPOINTS = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
LEFT_TO_THE_READER = {
    "mysite/settings.py": 'INSTALLED_APPS += ["shop"]\nALLOWED_HOSTS = ["testserver"]\n',
    "mysite/urls.py": 'from shop.views import buy\nurlpatterns += [path("buy/<int:item_id>", buy)]\n',
    "shop/payments.py": 'def charge(card, idempotency_key):\n    return card != "declined"\n\ndef refund(idempotency_key): ...\n',
}
SHOPPING = """
from django.test import Client
from shop.models import Item
Item.objects.create(id=1, stock=1)
print([Client().post("/buy/1", {"card": card}).status_code for card in ("declined", "valid", "valid")], Item.objects.get().stock)
"""


def test_the_code_of_the_guide_passes_its_tests_and_sells_an_item(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}

    def python(*words: str) -> str:
        done = subprocess.run([sys.executable, *words], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
        assert 0 == done.returncode, done.stderr
        return done.stdout or done.stderr

    python("-m", "django", "startproject", "mysite", ".")
    python("manage.py", "startapp", "shop")
    files = [(block.body.split()[1], block.body) for block in blocks(page("docs/guides/frameworks/django.md"), "python")]
    assert GUIDE_ENDPOINTS in dict(files)["mysite/settings.py"]
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        for name, text in [*files, *LEFT_TO_THE_READER.items()]:
            with (tmp_path / name).open("a") as file:
                file.write(text.replace(GUIDE_ENDPOINTS, cluster.endpoints))
        python("manage.py", "makemigrations", "shop")
        python("manage.py", "test")
        python("manage.py", "migrate")

        assert "[409, 201, 409] 0\n" == python("manage.py", "shell", "-v", "0", "-c", SHOPPING)

        restock = "from shop.stock import Item, restock; restock(1); print(Item.objects.get().stock)"
        assert "10\n" == python("manage.py", "shell", "-v", "0", "-c", restock)

        count = "from shop.models import Invoice; print(Invoice.objects.count())"
        with subprocess.Popen([sys.executable, "manage.py", "quorate_worker"], cwd=tmp_path, env=environment) as worker:
            try:
                wait_until(lambda: "1\n" == python("manage.py", "shell", "-v", "0", "-c", count), "the order is billed")
            finally:
                worker.kill()
