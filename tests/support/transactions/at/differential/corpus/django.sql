-- Statements in the style of Django's ORM and its contributed applications. reading.py describes the format.

-- databases: all
SELECT "auth_user"."id", "auth_user"."username", "auth_user"."is_active" FROM "auth_user" WHERE "auth_user"."username" = ${'ann'} LIMIT 21;
SELECT COUNT(*) AS "__count" FROM "blog_post" WHERE "blog_post"."author_id" = ${1};
SELECT 1 AS "a" FROM "django_session" WHERE "django_session"."session_key" = ${'abc'} LIMIT 1;
SELECT "blog_post"."id", COUNT("blog_comment"."id") AS "n" FROM "blog_post" LEFT OUTER JOIN "blog_comment" ON ("blog_post"."id" = "blog_comment"."post_id") GROUP BY "blog_post"."id" ORDER BY 2 DESC;
UPDATE "auth_user" SET "last_login" = ${@2024-03-01 08:30:00.123456} WHERE "auth_user"."id" = ${1};
UPDATE "auth_user" SET "password" = ${'pbkdf2_sha256$600000$salt$hash='}, "last_login" = NULL, "username" = ${'ann'}, "email" = ${'ann@example.org'}, "is_active" = ${True} WHERE "auth_user"."id" = ${1};
UPDATE "auth_user" SET "is_active" = ${False} WHERE ("auth_user"."last_login" < ${@2023-01-01} OR "auth_user"."last_login" IS NULL);
UPDATE "auth_user" SET "email" = LOWER("auth_user"."email");
INSERT INTO "django_session" ("session_key", "session_data", "expire_date") VALUES (${'xyz'}, ${'e30:1rX:sig'}, ${@2024-04-01});
UPDATE "django_session" SET "session_data" = ${'e30:2'}, "expire_date" = ${@2024-05-01} WHERE "django_session"."session_key" = ${'abc'};
DELETE FROM "django_session" WHERE "django_session"."expire_date" < ${@2024-01-01};
DELETE FROM "django_session" WHERE "django_session"."session_key" IN (${'abc'});
INSERT INTO "auth_user_groups" ("user_id", "group_id") VALUES (${2}, ${2}), (${3}, ${2});
DELETE FROM "auth_user_groups" WHERE ("auth_user_groups"."user_id" = ${1} AND "auth_user_groups"."group_id" IN (${1}, ${2}));
UPDATE "blog_post" SET "views" = ("blog_post"."views" + ${1}) WHERE "blog_post"."id" = ${1};
UPDATE "blog_post" SET "title" = ${'Missing'} WHERE "blog_post"."id" = ${50};
    INSERT INTO "blog_post" ("id", "author_id", "slug", "title", "views", "meta") VALUES (${50}, ${1}, ${'missing'}, ${'Missing'}, ${0}, '{}');
UPDATE "blog_post" SET "title" = CASE WHEN ("blog_post"."id" = ${1}) THEN ${'One'} WHEN ("blog_post"."id" = ${2}) THEN ${'Two'} ELSE NULL END WHERE "blog_post"."id" IN (${1}, ${2});
UPDATE "blog_post" SET "views" = COALESCE((SELECT COUNT(U0."id") AS "c" FROM "blog_comment" U0 WHERE U0."post_id" = ("blog_post"."id") GROUP BY U0."post_id"), 0);
UPDATE "blog_post" SET "meta" = '{"tags": ["a", "b"], "draft": false}' WHERE "blog_post"."slug" = ${'first'};
UPDATE "blog_post" SET "author_id" = NULL WHERE "blog_post"."author_id" IN (${2});
    DELETE FROM "auth_user_groups" WHERE "auth_user_groups"."user_id" IN (${2});
    DELETE FROM "auth_user" WHERE "auth_user"."id" IN (${2});
DELETE FROM "blog_comment" WHERE "blog_comment"."post_id" IN (${2});
    DELETE FROM "blog_post" WHERE "blog_post"."id" IN (${2});
UPDATE "blog_comment" SET "position" = ("blog_comment"."position" + ${1}) WHERE ("blog_comment"."post_id" = ${1} AND "blog_comment"."position" >= ${1});
UPDATE "auth_group" SET "name" = ${'authors'} WHERE "auth_group"."id" = ${1};
UPDATE "blog_comment" SET "parent_id" = NULL WHERE "blog_comment"."parent_id" IN (${1});
    DELETE FROM "blog_comment" WHERE "blog_comment"."id" IN (${1});
UPDATE "blog_post" SET "author_id" = ${3} WHERE NOT ("blog_post"."author_id" = ${1} AND "blog_post"."author_id" IS NOT NULL);
SAVEPOINT "s140_x1";
    UPDATE "blog_post" SET "views" = ${0} WHERE "blog_post"."id" = ${1};
    RELEASE SAVEPOINT "s140_x1";
UPDATE "blog_post" SET "views" = ${1} WHERE "blog_post"."id" = ${2};
    SAVEPOINT "s140_x2";
    DELETE FROM "blog_comment" WHERE "blog_comment"."id" IN (${3});
    ROLLBACK TO SAVEPOINT "s140_x2";

-- databases: postgresql sqlite mariadb
INSERT INTO "auth_user" ("password", "last_login", "username", "email", "is_active") VALUES (${'!'}, NULL, ${'dan'}, ${''}, ${True}) RETURNING "auth_user"."id";
INSERT INTO "blog_comment" ("post_id", "parent_id", "position", "body") VALUES (${1}, ${1}, ${5}, ${'Yes'}), (${3}, NULL, ${0}, ${'No'}) RETURNING "blog_comment"."id";

-- databases: mysql
INSERT INTO "auth_user" ("password", "last_login", "username", "email", "is_active") VALUES (${'!'}, NULL, ${'dan'}, ${''}, ${True});
INSERT INTO "blog_comment" ("post_id", "parent_id", "position", "body") VALUES (${1}, ${1}, ${5}, ${'Yes'}), (${3}, NULL, ${0}, ${'No'});
INSERT INTO "auth_group" ("name") VALUES (${'editors'}), (${'guests'}) AS new ON DUPLICATE KEY UPDATE "name" = new."name";

-- databases: postgresql mariadb mysql
SELECT "blog_post"."id", "blog_post"."views" FROM "blog_post" WHERE "blog_post"."id" = ${1} LIMIT 21 FOR UPDATE;
SELECT "blog_post"."id" FROM "blog_post" WHERE "blog_post"."views" > ${0} ORDER BY "blog_post"."id" ASC FOR UPDATE NOWAIT;

-- databases: postgresql sqlite
INSERT INTO "auth_user_groups" ("user_id", "group_id") VALUES (${1}, ${1}), (${3}, ${1}) ON CONFLICT DO NOTHING;
INSERT INTO "blog_post" ("author_id", "slug", "title", "views", "meta") VALUES (${1}, ${'first'}, ${'Again'}, 0, '{}'), (${1}, ${'new'}, ${'New'}, 0, '{}') ON CONFLICT("slug") DO UPDATE SET "title" = EXCLUDED."title" RETURNING "blog_post"."id";
UPDATE "blog_post" SET "views" = ${0} WHERE "blog_post"."id" IN (SELECT U0."id" FROM "blog_post" U0 INNER JOIN "auth_user" U1 ON (U0."author_id" = U1."id") WHERE U1."username" = ${'ann'});
DELETE FROM "blog_comment" WHERE "blog_comment"."id" IN (SELECT U0."id" FROM "blog_comment" U0 INNER JOIN "blog_post" U1 ON (U0."post_id" = U1."id") WHERE U1."slug" LIKE ${'sec%'} ESCAPE '\');

-- databases: postgresql
SELECT "blog_post"."id", "auth_user"."username" FROM "blog_post" LEFT OUTER JOIN "auth_user" ON ("blog_post"."author_id" = "auth_user"."id") WHERE "blog_post"."id" = ${1} FOR UPDATE OF "blog_post";
INSERT INTO "auth_group" ("name") SELECT * FROM UNNEST((${['guests', 'owners']})::varchar[]) RETURNING "auth_group"."id";
UPDATE "blog_post" SET "meta" = jsonb_set("blog_post"."meta", '{draft}', 'false') WHERE "blog_post"."meta" ? 'draft';

-- databases: mariadb mysql
INSERT IGNORE INTO "auth_user_groups" ("user_id", "group_id") VALUES (${1}, ${1}), (${3}, ${1});
DELETE "blog_comment" FROM "blog_comment" INNER JOIN "blog_post" ON ("blog_comment"."post_id" = "blog_post"."id") WHERE "blog_post"."slug" LIKE BINARY ${'sec%'};
UPDATE "blog_comment" SET "position" = ("blog_comment"."position" + ${1}) WHERE "blog_comment"."post_id" = ${1} ORDER BY "blog_comment"."position" DESC;
UPDATE "blog_post" SET "meta" = JSON_SET("blog_post"."meta", '$.draft', false) WHERE JSON_CONTAINS_PATH("blog_post"."meta", 'one', ${'$."draft"'});

-- databases: mariadb
INSERT INTO "blog_post" ("author_id", "slug", "title", "views", "meta") VALUES (${1}, ${'first'}, ${'Again'}, 0, '{}'), (${1}, ${'new'}, ${'New'}, 0, '{}') ON DUPLICATE KEY UPDATE "title" = VALUE("title") RETURNING "blog_post"."id";
