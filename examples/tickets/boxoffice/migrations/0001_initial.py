"""Creates the tables, one concert and an empty sales report."""

from django.db import migrations, models

SEAT_COUNT = 10_000


def create_rows(apps, schema_editor):
    apps.get_model("boxoffice", "Concert").objects.create(seats_left=SEAT_COUNT)
    apps.get_model("boxoffice", "SalesReport").objects.create()


def primary_key():
    return "id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")


class Migration(migrations.Migration):
    initial = True

    operations = [
        migrations.CreateModel("Concert", [primary_key(), ("seats_left", models.PositiveIntegerField())]),
        migrations.CreateModel(
            "Ticket",
            [
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("customer", models.CharField(db_index=True, max_length=50)),
                ("is_paid", models.BooleanField(default=False)),
            ],
        ),
        migrations.CreateModel("Receipt", [primary_key(), ("ticket", models.ForeignKey("boxoffice.Ticket", models.CASCADE))]),
        migrations.CreateModel(
            "SalesReport",
            [primary_key(), ("receipt_count", models.IntegerField(default=0)), ("fencing_token", models.BigIntegerField(default=0))],
        ),
        migrations.RunPython(create_rows),
    ]
