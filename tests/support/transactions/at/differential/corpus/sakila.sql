-- Statements of a video rental application on a schema modelled on Sakila. reading.py describes the format.

-- databases: all
INSERT INTO actor (first_name, last_name) VALUES (${'ADA'}, ${'BYRON'});
INSERT INTO actor (first_name, last_name) VALUES ('ALAN', 'TURING'), ('GRACE', 'HOPPER'), ('SEAN', 'O''NEIL');
UPDATE actor SET first_name = ${'HARPO'} WHERE first_name = ${'NICK'} AND last_name = ${'WAHLBERG'};
UPDATE actor SET last_name = lower(last_name) WHERE actor_id IN (1, 2, 3);
DELETE FROM actor WHERE actor_id = ${4};
DELETE FROM actor WHERE NOT EXISTS (SELECT 1 FROM film_actor fa WHERE fa.actor_id = actor.actor_id);
UPDATE actor SET actor_id = 100 WHERE actor_id = 1;
INSERT INTO category (name) VALUES (${'Western'});
UPDATE category SET name = ${'Science Fiction'} WHERE category_id = ${2};
INSERT INTO film (title, description, release_year, language_id, rating) VALUES (${'NEW DAWN'}, ${'A 100% true story'}, 2006, 1, 'PG-13');
UPDATE film SET rental_rate = round(rental_rate * 1.1, 2) WHERE rating = 'PG';
UPDATE film SET title = ${'ACADEMY DINOSAUR II'}, description = ${'The sequel'} WHERE film_id = ${1};
UPDATE film SET rental_duration = CASE WHEN length > 100 THEN 7 ELSE 3 END;
UPDATE film SET language_id = (SELECT language_id FROM language WHERE name = 'Italian') WHERE film_id = ${2};
DELETE FROM film WHERE film_id = ${4};
INSERT INTO film_actor (actor_id, film_id) VALUES (${3}, ${1});
INSERT INTO film_actor (actor_id, film_id) SELECT 4, film_id FROM film WHERE rating = 'PG';
DELETE FROM film_actor WHERE actor_id = ${1} AND film_id = ${1};
DELETE FROM film_actor WHERE film_id IN (SELECT film_id FROM film WHERE title LIKE 'ACADEMY%');
UPDATE film_category SET category_id = ${2} WHERE film_id = ${1};
DELETE FROM film_category WHERE film_id = ${2};
    INSERT INTO film_category (film_id, category_id) VALUES (2, 1), (2, 3);
INSERT INTO address (address, district, postal_code, phone) VALUES (${'1 Main Street'}, ${'Ohio'}, NULL, ${'555-0100'});
UPDATE address SET phone = replace(phone, '-', ''), postal_code = coalesce(postal_code, '00000') WHERE district = ${'Alberta'};
INSERT INTO customer (store_id, first_name, last_name, email, address_id, create_date) VALUES (1, ${'ZOE'}, ${'KING'}, ${'zoe@example.org'}, 2, CURRENT_TIMESTAMP);
UPDATE customer SET email = ${'mary.smith@example.org'} WHERE customer_id = ${1};
UPDATE customer SET active = 0 WHERE customer_id NOT IN (SELECT customer_id FROM rental WHERE rental_date > ${@2005-06-01});
UPDATE customer SET address_id = ${3}, store_id = ${2} WHERE customer_id = ${2};
DELETE FROM payment WHERE customer_id = ${2};
    DELETE FROM rental WHERE customer_id = ${2};
    DELETE FROM customer WHERE customer_id = ${2};
INSERT INTO inventory (film_id, store_id) SELECT film_id, 2 FROM film WHERE rental_rate < 3 ORDER BY film_id;
UPDATE inventory SET store_id = 2 WHERE inventory_id BETWEEN ${1} AND ${3};
DELETE FROM inventory WHERE inventory_id = ${5};
INSERT INTO rental (rental_date, inventory_id, customer_id) VALUES (CURRENT_TIMESTAMP, ${5}, ${3});
    INSERT INTO payment (customer_id, rental_id, amount, payment_date) SELECT 3, max(rental_id), 4.99, CURRENT_TIMESTAMP FROM rental;
UPDATE rental SET return_date = CURRENT_TIMESTAMP WHERE rental_id = ${3} AND return_date IS NULL;
DELETE FROM rental WHERE rental_id = ${1};
DELETE FROM rental WHERE return_date < ${@2005-06-01};
INSERT INTO payment (customer_id, rental_id, amount, payment_date) VALUES (${1}, ${3}, 2.99, ${@2005-08-01 10:00});
UPDATE payment SET amount = amount - 1 WHERE payment_id = ${2} AND amount >= 1;
UPDATE payment SET amount = (SELECT f.rental_rate FROM rental r JOIN inventory i USING (inventory_id) JOIN film f USING (film_id) WHERE r.rental_id = payment.rental_id) WHERE rental_id IS NOT NULL;
INSERT INTO payment_archive SELECT payment_id, customer_id, amount, payment_date FROM payment WHERE payment_date < ${@2005-06-01};
    DELETE FROM payment WHERE payment_date < ${@2005-06-01};
UPDATE store SET picture = ${b'\x89PNG\x00\xff'} WHERE store_id = ${1};
INSERT INTO language VALUES (7, 'German', '2006-02-15 05:02:19');
insert into store (address_id) values (${3});
/* controller='customers', action='update' */ UPDATE customer SET last_name = trim(${' JONES '}) WHERE customer_id = ${3};
UPDATE film SET length = length + 5, rating = 'R' WHERE release_year = 2006 AND description LIKE ${'%drama%'};
UPDATE rental SET customer_id = ${1} WHERE customer_id = ${2};
    UPDATE payment SET customer_id = ${1} WHERE customer_id = ${2};
UPDATE customer SET active = 0 WHERE EXISTS (SELECT 1 FROM rental r WHERE r.customer_id = customer.customer_id AND r.return_date IS NULL);
UPDATE customer SET email = NULL WHERE customer_id = ${999};
INSERT INTO category (name) SELECT 'Horror' WHERE NOT EXISTS (SELECT 1 FROM category WHERE name = 'Horror');
INSERT INTO payment (customer_id, rental_id, amount, payment_date) SELECT customer_id, rental_id, 1.50, CURRENT_TIMESTAMP FROM rental WHERE return_date IS NULL ORDER BY rental_id;
DELETE FROM film_category;
DELETE FROM payment_archive WHERE payment_date < ${@2005-01-01};
SELECT * FROM customer WHERE customer_id = ${1};
SELECT f.title, count(i.inventory_id) FROM film f LEFT JOIN inventory i ON i.film_id = f.film_id GROUP BY f.title ORDER BY 2 DESC, 1 LIMIT 3;
SELECT c.name, sum(p.amount) FROM payment p JOIN rental r USING (rental_id) JOIN inventory i USING (inventory_id) JOIN film_category fc USING (film_id) JOIN category c USING (category_id) GROUP BY c.name HAVING count(*) > 0;
SELECT title, rank() OVER (PARTITION BY rating ORDER BY length DESC) FROM film;
WITH spent AS (SELECT customer_id, sum(amount) AS total FROM payment GROUP BY customer_id) SELECT last_name, total FROM customer JOIN spent USING (customer_id);
SELECT first_name FROM actor UNION SELECT first_name FROM customer;

-- databases: postgresql mariadb mysql
SELECT inventory_id FROM inventory WHERE film_id = ${1} AND store_id = ${1} ORDER BY inventory_id LIMIT 1 FOR UPDATE SKIP LOCKED;
SELECT r.rental_id, f.rental_rate FROM rental r JOIN inventory i ON i.inventory_id = r.inventory_id JOIN film f ON f.film_id = i.film_id WHERE r.rental_id = ${3} FOR UPDATE;
SELECT inventory_in_stock(${3});
UPDATE film SET rental_rate = DEFAULT WHERE film_id = ${3};
CALL return_rental(3);

-- databases: postgresql sqlite
INSERT INTO category (category_id, name) VALUES (${1}, ${'Adventure'}) ON CONFLICT (category_id) DO UPDATE SET name = excluded.name;
INSERT INTO film_actor (actor_id, film_id) VALUES (1, 1), (1, 3) ON CONFLICT DO NOTHING;
UPDATE film SET rental_rate = 0.99 FROM film_category fc JOIN category c USING (category_id) WHERE fc.film_id = film.film_id AND c.name = ${'Action'};
UPDATE customer SET active = 0 FROM (SELECT customer_id FROM rental WHERE return_date IS NULL GROUP BY customer_id) late WHERE late.customer_id = customer.customer_id;
WITH late AS (SELECT rental_id FROM rental WHERE return_date IS NULL) UPDATE payment SET amount = amount + 1 WHERE rental_id IN (SELECT rental_id FROM late);
UPDATE customer SET active = 1 - active WHERE customer_id = ${1} RETURNING customer_id, active;

-- databases: postgresql
DELETE FROM payment p USING customer c WHERE c.customer_id = p.customer_id AND c.store_id = ${1};
UPDATE film SET special_features = array_append(special_features, 'Commentaries') WHERE NOT 'Commentaries' = ANY (special_features);
UPDATE rental SET return_date = rental_date + interval '3 days' WHERE rental_id = ANY (${[3, 4]});
WITH moved AS (DELETE FROM payment WHERE amount < 1 RETURNING payment_id, customer_id, amount, payment_date) INSERT INTO payment_archive SELECT * FROM moved;
MERGE INTO category c USING (VALUES (1, 'Adventure'), (9, 'Music')) v (id, name) ON c.category_id = v.id WHEN MATCHED THEN UPDATE SET name = v.name WHEN NOT MATCHED THEN INSERT (category_id, name) VALUES (v.id, v.name);
SELECT title FROM film WHERE fulltext @@ to_tsquery('english', ${'drama'});
SET LOCAL statement_timeout = '5s';
SELECT pg_advisory_xact_lock(${42});
TRUNCATE payment_archive;

-- databases: mariadb mysql
INSERT INTO category (category_id, name) VALUES (${1}, ${'Adventure'}) ON DUPLICATE KEY UPDATE name = VALUES(name);
INSERT IGNORE INTO film_actor (actor_id, film_id) VALUES (1, 1), (1, 3);
REPLACE INTO film_category (film_id, category_id) VALUES (${1}, ${1});
UPDATE film f JOIN film_category fc USING (film_id) JOIN category c USING (category_id) SET f.rental_rate = 0.99 WHERE c.name = ${'Action'};
UPDATE customer c JOIN (SELECT customer_id FROM rental WHERE return_date IS NULL GROUP BY customer_id) late ON late.customer_id = c.customer_id SET c.active = 0;
DELETE p FROM payment p JOIN customer c ON c.customer_id = p.customer_id WHERE c.store_id = ${1};
DELETE FROM payment WHERE amount < 5 ORDER BY payment_date LIMIT 2;
UPDATE film SET special_features = CONCAT_WS(',', special_features, 'Commentaries') WHERE NOT FIND_IN_SET('Commentaries', special_features);
UPDATE rental SET return_date = DATE_ADD(rental_date, INTERVAL 3 DAY) WHERE return_date IS NULL;
INSERT INTO address SET address = ${'2 Side Street'}, district = 'Ohio', phone = '';
    UPDATE customer SET address_id = LAST_INSERT_ID() WHERE customer_id = ${1};
SELECT title FROM film_text WHERE MATCH (title, description) AGAINST (${'+nothing'} IN BOOLEAN MODE);
SELECT active FROM customer WHERE customer_id = ${1} LOCK IN SHARE MODE;
SET @store = 1;
    UPDATE inventory SET store_id = @store WHERE film_id = 2;

-- databases: sqlite
INSERT OR IGNORE INTO film_actor (actor_id, film_id) VALUES (1, 1), (1, 3);
INSERT OR REPLACE INTO film_category (film_id, category_id) VALUES (${1}, ${1});
UPDATE rental SET return_date = datetime(rental_date, '+3 days') WHERE return_date IS NULL;
INSERT INTO address (address, district, phone) VALUES (${'2 Side Street'}, 'Ohio', '');
    UPDATE customer SET address_id = last_insert_rowid() WHERE customer_id = ${1};
