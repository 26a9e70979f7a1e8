"""The schemas of the corpus's SQL files, with their rows: one modelled on Sakila, a Django project, and pgbench's tables."""

from tests.support.transactions.at.differential.cases import FIRST_GENERATED_KEY, MYSQL_FAMILY, Dumped, Schema
from tests.support.transactions.at.differential.definitions import LONG_AGO, stamp_trigger, trigger


def assemble(kind: str, create: list[str], tables: list[Dumped], rows: list[str], generated: dict[str, str]) -> Schema:
    """`rows` are the parts of INSERT statements after INTO. `generated` maps each table that has a generated key to that column."""
    restart = [
        f"SELECT setval(pg_get_serial_sequence('{table}', '{column}'), {FIRST_GENERATED_KEY})"
        if kind == "postgresql"
        else f"ALTER TABLE {table} AUTO_INCREMENT = {FIRST_GENERATED_KEY}"
        for table, column in generated.items()
        if kind != "sqlite"
    ]
    load = [f"DELETE FROM {table.name}" for table in tables] + [f"INSERT INTO {each}" for each in rows]
    return Schema(create, [f"DROP TABLE {table.name}" for table in reversed(tables)], load, restart, tables)


class _Builder:
    """Collects the tables of one schema."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.create: list[str] = []
        self.tables: list[Dumped] = []
        self.rows: list[str] = []
        self.generated: dict[str, str] = {}

    def choose(self, postgresql: str, mysql: str, sqlite: str) -> str:
        return {"postgresql": postgresql, "sqlite": sqlite}.get(self.kind, mysql)

    def table(self, name: str, definition: str, *rows: str, options: str = "", set_by_trigger: tuple[str, ...] = ()) -> None:
        """Semicolons separate the columns and constraints of `definition`. The type `serial` stands for a generated key."""
        parts = [part.strip() for part in definition.split(";")]
        columns = [part.split()[0] for part in parts if part[0].islower()]
        if "serial" in parts[0]:
            self.generated[name] = columns[0]
            parts[0] = parts[0].replace("serial", self.choose("serial", "integer AUTO_INCREMENT", "integer"))
        self.create.append(f"CREATE TABLE {name} ({', '.join(parts)}) {options}")
        self.tables.append(Dumped(name, columns, set_by_trigger=list(set_by_trigger)))
        if rows:
            self.rows.append(f"{name} VALUES ({'), ('.join(rows)})")

    def schema(self) -> Schema:
        return assemble(self.kind, self.create, self.tables, self.rows, self.generated)


def sakila(kind: str) -> Schema:
    builder = _Builder(kind)
    moment = builder.choose("timestamp", "datetime", "timestamp")

    def refers(table: str, on_delete: str = "RESTRICT") -> str:
        return f"FOREIGN KEY ({table}_id) REFERENCES {table} ({table}_id) ON DELETE {on_delete} ON UPDATE CASCADE"

    def table(name: str, columns: str, constraints: list[str], *rows: str, key: tuple[str, ...] = (), options: str = "") -> None:
        """Adds `last_update`, which a trigger or ON UPDATE maintains, and a generated key unless `key` names another."""
        is_automatic = kind in MYSQL_FAMILY
        stamp = "last_update timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP" + " ON UPDATE CURRENT_TIMESTAMP" * is_automatic
        parts = [columns, stamp, f"PRIMARY KEY ({', '.join(key)})"] if key else [f"{name}_id serial PRIMARY KEY", columns, stamp]
        stamped = () if is_automatic else ("last_update",)
        builder.table(name, ";".join(parts + constraints), *(f"{row}, {LONG_AGO}" for row in rows), options=options, set_by_trigger=stamped)
        if not is_automatic:
            builder.create += stamp_trigger(kind, f"{name}_updated", name, list(key or [f"{name}_id"]), "last_update", "CURRENT_TIMESTAMP")

    names = "first_name varchar(45) NOT NULL; last_name varchar(45) NOT NULL"
    table("actor", names, [], "1, 'PENELOPE', 'GUINESS'", "2, 'NICK', 'WAHLBERG'", "3, 'ED', 'CHASE'", "4, 'JENNIFER', 'DAVIS'")
    table("category", "name varchar(25) NOT NULL", [], "1, 'Action'", "2, 'Sci-Fi'", "3, 'Drama'")
    table("language", "name char(20) NOT NULL", [], "1, 'English'", "2, 'Italian'")
    addresses = "1, '47 Hill Drive', 'Alberta', NULL, '555-1'", "2, '28 Bay Road', 'QLD', '4000', ''", "3, '9 Lane', 'Alberta', '1', '5-2'"
    table("address", "address varchar(50) NOT NULL; district varchar(20); postal_code varchar(10); phone varchar(20)", [], *addresses)
    picture = builder.choose("bytea", "blob", "blob")
    table("store", f"address_id integer NOT NULL; picture {picture}", [refers("address")], "1, 1, NULL", "2, 2, NULL")

    ratings = "('G', 'PG', 'PG-13', 'R', 'NC-17')"
    if kind == "postgresql":
        builder.create += [f"CREATE TYPE mpaa_rating AS ENUM {ratings}", "CREATE DOMAIN year AS integer CHECK (VALUE >= 1901)"]
    features = builder.choose("text[]; fulltext tsvector", "set('Trailers', 'Commentaries', 'Deleted Scenes')", "text")
    films = [
        (1, "ACADEMY DINOSAUR", "An epic drama", "0.99, 86, 'PG'"),
        (2, "ACE GOLDFINGER", "A tale", "4.99, 148, 'G'"),
        (3, "AFRICAN EGG", "A documentary", "2.99, 130, 'PG'"),
        (4, "AGENT TRUMAN", "A panorama", "2.99, 169, 'R'"),
    ]

    def film_row(number: int, title: str, description: str, rest: str) -> str:
        last = builder.choose(f"'{{Trailers}}', to_tsvector('english', '{title} {description}')", "'Trailers'", "'Trailers'")
        return f"{number}, '{title}', '{description}', 2006, 1, 6, {rest}, {last}"

    table(
        "film",
        f"""title varchar(128) NOT NULL; description text; release_year year; language_id integer NOT NULL;
        rental_duration smallint NOT NULL DEFAULT 3; rental_rate decimal(4, 2) NOT NULL DEFAULT 4.99; length smallint;
        rating {builder.choose("mpaa_rating", f"enum{ratings}", "text")} DEFAULT 'G'; special_features {features}""",
        [refers("language")],
        *(film_row(*film) for film in films),
    )
    _full_text_search(builder)
    links = "actor_id integer NOT NULL; film_id integer NOT NULL"
    table("film_actor", links, [refers("actor"), refers("film")], "1, 1", "1, 2", "2, 1", "3, 3", key=("actor_id", "film_id"))
    links = "film_id integer NOT NULL; category_id integer NOT NULL"
    table("film_category", links, [refers("film"), refers("category")], "1, 1", "2, 2", "3, 3", key=("film_id", "category_id"))
    table(
        "customer",
        f"store_id integer NOT NULL; {names}; email varchar(50); address_id integer; active smallint DEFAULT 1; create_date {moment}",
        [refers("store"), refers("address")],
        "1, 1, 'MARY', 'SMITH', 'mary@example.org', 1, 1, '2005-01-01'",
        "2, 1, 'PAT', 'JOHNSON', NULL, 2, 1, '2005-01-02'",
        "3, 2, 'LINDA', 'WILLIAMS', 'linda@example.org', 3, 1, '2005-01-03'",
    )
    copies = "1, 1, 1", "2, 1, 1", "3, 2, 1", "4, 2, 2", "5, 3, 2"
    table("inventory", "film_id integer NOT NULL; store_id integer NOT NULL", [refers("film"), refers("store")], *copies)
    table(
        "rental",
        f"rental_date {moment} NOT NULL; inventory_id integer NOT NULL; customer_id integer NOT NULL; return_date {moment}",
        ["UNIQUE (rental_date, inventory_id, customer_id)", refers("inventory"), refers("customer")],
        "1, '2005-05-24 22:53:30', 1, 1, '2005-05-26 22:04:30'",
        "2, '2005-05-25 10:00:00', 2, 2, '2005-05-28 19:40:33'",
        "3, '2005-07-01 09:00:00', 3, 1, NULL",
        "4, '2005-07-02 09:00:00', 4, 2, NULL",
    )
    is_partitioned = kind == "postgresql"
    table(
        "payment",
        "payment_id serial; " * is_partitioned + f"customer_id integer; rental_id integer; amount decimal(5, 2); payment_date {moment}",
        [refers("customer"), refers("rental", "SET NULL")],
        "1, 1, 1, 0.99, '2005-05-24 22:53:30'",
        "2, 2, 2, 5.99, '2005-05-25 10:00:00'",
        "3, 1, 3, 4.99, '2005-07-01 09:00:00'",
        "4, 2, 4, 2.99, '2005-07-02 09:00:00'",
        key=("payment_id", "payment_date") * is_partitioned,
        options="PARTITION BY RANGE (payment_date)" * is_partitioned,
    )
    if is_partitioned:
        builder.create.append("CREATE TABLE payment_may PARTITION OF payment FOR VALUES FROM ('2005-05-01') TO ('2005-06-01')")
        builder.create.append("CREATE TABLE payment_later PARTITION OF payment DEFAULT")
    archived = f"payment_id integer; customer_id integer; amount decimal(5, 2); payment_date {moment}"
    builder.table("payment_archive", archived, "0, 1, 1.99, '2004-01-01'")
    builder.create += _routines(kind)
    return builder.schema()


def _full_text_search(builder: _Builder) -> None:
    """On PostgreSQL a trigger maintains a column of `film`. Elsewhere three triggers maintain the table `film_text`."""
    if builder.kind == "postgresql":
        function = "tsvector_update_trigger('fulltext', 'pg_catalog.english', 'title', 'description')"
        builder.create.append(f"CREATE TRIGGER film_fulltext BEFORE INSERT OR UPDATE ON film FOR EACH ROW EXECUTE FUNCTION {function}")
        return
    index = builder.choose("", "; FULLTEXT KEY (title, description)", "")
    builder.table("film_text", f"film_id integer PRIMARY KEY; title varchar(255) NOT NULL; description text{index}")
    update = "UPDATE film_text SET film_id = NEW.film_id, title = NEW.title, description = NEW.description WHERE film_id = OLD.film_id"
    has_changed = "OLD.title != NEW.title OR OLD.description != NEW.description OR OLD.film_id != NEW.film_id"
    for event, body in {
        "INSERT": "INSERT INTO film_text VALUES (NEW.film_id, NEW.title, NEW.description)",
        "UPDATE": builder.choose("", f"IF {has_changed} THEN {update}; END IF", f"{update} AND ({has_changed})"),
        "DELETE": "DELETE FROM film_text WHERE film_id = OLD.film_id",
    }.items():
        builder.create += trigger(builder.kind, f"film_{event.lower()}", f"AFTER {event}", "film", body)


def _routines(kind: str) -> list[str]:
    function = "CREATE FUNCTION inventory_in_stock(item integer) RETURNS boolean"
    in_stock = "RETURN NOT EXISTS (SELECT 1 FROM rental WHERE inventory_id = item AND return_date IS NULL)"
    procedure = "CREATE PROCEDURE return_rental(id integer)"
    update = "UPDATE rental SET return_date = CURRENT_TIMESTAMP WHERE rental_id = id"
    if kind == "postgresql":
        return [f"{function} LANGUAGE plpgsql AS $$ BEGIN {in_stock}; END $$", f"{procedure} LANGUAGE sql AS $$ {update} $$"]
    return [] if kind == "sqlite" else [f"{function} READS SQL DATA {in_stock}", f"{procedure} {update}"]


def django(kind: str) -> Schema:
    builder = _Builder(kind)
    moment = builder.choose("timestamptz", "datetime(6)", "datetime")

    def refers(column: str, table: str) -> str:
        return f"FOREIGN KEY ({column}) REFERENCES {table} (id)" + " DEFERRABLE INITIALLY DEFERRED" * (kind not in MYSQL_FAMILY)

    builder.table(
        "auth_user",
        f"""id serial PRIMARY KEY; password varchar(128) NOT NULL; last_login {moment}; username varchar(150) NOT NULL UNIQUE;
        email varchar(254) NOT NULL; is_active boolean NOT NULL""",
        "1, 'x', '2024-01-05 10:00:00.5', 'ann', 'Ann@Example.org', true",
        "2, 'y', NULL, 'bob', 'bob@example.org', true",
        "3, 'z', '2022-01-01', 'cyd', '', true",
    )
    builder.table("auth_group", "id serial PRIMARY KEY; name varchar(150) NOT NULL UNIQUE", "1, 'editors'", "2, 'readers'")
    builder.table(
        "auth_user_groups",
        f"""id serial PRIMARY KEY; user_id integer NOT NULL; group_id integer NOT NULL; UNIQUE (user_id, group_id);
        {refers("user_id", "auth_user")}; {refers("group_id", "auth_group")}""",
        *("1, 1, 1", "2, 1, 2", "3, 2, 1"),
    )
    builder.table(
        "django_session",
        f"session_key varchar(40) NOT NULL PRIMARY KEY; session_data text NOT NULL; expire_date {moment} NOT NULL",
        *("'abc', 'e30', '2024-02-01'", "'old', 'e30', '2023-02-01'"),
    )
    builder.table(
        "blog_post",
        f"""id serial PRIMARY KEY; author_id integer; slug varchar(50) NOT NULL UNIQUE; title varchar(200) NOT NULL;
        views integer NOT NULL CHECK (views >= 0); meta {builder.choose("jsonb", "json", "text")}; {refers("author_id", "auth_user")}""",
        *("1, 1, 'first', 'First', 10, '{\"draft\": true}'", "2, 2, 'second', 'Second', 0, '{}'", "3, 1, 'third', 'Third', 3, '{}'"),
    )
    builder.table(
        "blog_comment",
        f"""id serial PRIMARY KEY; post_id integer NOT NULL; parent_id integer; position integer NOT NULL; body text NOT NULL;
        {refers("post_id", "blog_post")}; {refers("parent_id", "blog_comment")}""",
        *("1, 1, NULL, 0, 'Good'", "2, 1, 1, 1, 'Thanks'", "3, 2, NULL, 0, 'Hm'"),
    )
    return builder.schema()


def pgbench(kind: str) -> Schema:
    builder = _Builder(kind)
    builder.table("pgbench_branches", "bid integer PRIMARY KEY; bbalance integer; filler char(88)", "1, 0, NULL")
    tellers = "1, 1, 0, NULL", "2, 1, 0, NULL"
    builder.table("pgbench_tellers", "tid integer PRIMARY KEY; bid integer; tbalance integer; filler char(84)", *tellers)
    accounts = (f"{number}, 1, 0, ''" for number in (1, 2, 3))
    builder.table("pgbench_accounts", "aid integer PRIMARY KEY; bid integer; abalance integer; filler char(84)", *accounts)
    history = "tid integer; bid integer; aid integer; delta integer; mtime timestamp NULL; filler char(22)"
    builder.table("pgbench_history", history, f"1, 1, 2, -1234, {LONG_AGO}, NULL")
    return builder.schema()
