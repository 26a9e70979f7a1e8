"""Adds 10 to a balance under a fencing token: `depositor.py API URL TOKEN`. It waits for a line of input between its read and write."""

import asyncio
import sys

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, mapped_column

import quorate
import quorate.sync


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id = mapped_column(sa.Integer, primary_key=True)
    cents = mapped_column(sa.Integer)
    fence = mapped_column(sa.BigInteger)
    parent_id = mapped_column(sa.Integer, default=1)


ROW = sa.select(Account).where(Account.id == 1)


async def with_sqlalchemy(url, token):
    async with AsyncSession(create_async_engine(url, poolclass=sa.NullPool), expire_on_commit=False) as session:
        async with session.begin():
            account = await session.get(Account, 1)  # The claim must make the session forget this.
        await asyncio.to_thread(input, "ready\n")
        async with session.begin():
            await quorate.claim_token(ROW, token=token, on=session)
            account = await session.get(Account, 1)
            await asyncio.to_thread(input, "read\n")
            account.cents += 10


def with_django(url, token):
    import django
    import pymysql
    from django.conf import settings
    from django.db import models, transaction

    pymysql.version_info = (2, 2, 1, "final", 0)  # Django checks the version of mysqlclient.
    pymysql.install_as_MySQLdb()
    engine = {"postgresql": "postgresql", "mariadb": "mysql", "sqlite": "sqlite3"}[url.get_backend_name()]
    address = {"NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
    address["OPTIONS"] = {"isolation_level": "repeatable read"} if engine == "mysql" else {}
    settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", **address}})
    django.setup()

    class Model(models.Model):
        cents, fence = models.IntegerField(), models.BigIntegerField(null=True)
        parent = models.ForeignKey("self", models.CASCADE)  # Django turns an UPDATE with a join into a subquery.

        class Meta:
            app_label, db_table = "bank", "account"

    with pytest.raises(quorate.BadRequest, match="atomic"):
        quorate.sync.claim_token(Model.objects.filter(pk=1), token=token)
    input("ready\n")
    with transaction.atomic():
        parents = Model.objects.filter(cents__gte=0).values("parent")
        quorate.sync.claim_token(Model.objects.filter(parent__cents__gte=0, pk__in=parents), token=token)
        quorate.sync.claim_token(Model.objects.order_by("pk")[:1], token=token)
        account = Model.objects.get(pk=1)
        input("read\n")
        account.cents += 10
        account.save()


if __name__ == "__main__":
    arguments = sa.make_url(sys.argv[2]), int(sys.argv[3])
    try:
        with_django(*arguments) if sys.argv[1] == "django" else asyncio.run(with_sqlalchemy(*arguments))
    except quorate.LockLost:
        print("stale")
