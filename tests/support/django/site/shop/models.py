"""The one model of the test project."""

from django.db import models


class Entry(models.Model):
    """A record of one effect. Tests compare the list of all entries with the effects that they expect."""

    text = models.CharField(max_length=200)


def entries(using: str = "default") -> list[str]:
    return list(Entry.objects.using(using).order_by("id").values_list("text", flat=True))
