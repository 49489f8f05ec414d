from django.core.mail import send_mail
from django.db.models import F
from django.tasks import task

import zcluster
from orders.models import Order


@task(queue_name="mail", priority=5)
def confirm(order_id):
    send_mail("Confirmed", "", "shop@example.com", ["buyer@example.com"])
    return Order.objects.filter(pk=order_id).update(confirmations=F("confirmations") + 1)


@task(queue_name="mail", priority=5)
@zcluster.job(name="remind", keep=60, hide_arguments=True)
def remind(order_id):
    return order_id


@task
@zcluster.job(name="bill", queue="mail", priority=3)
def bill(order_id):
    return order_id


@task(backend="other", queue_name="mail")
@zcluster.job(name="audit")
def audit(order_id):
    return order_id


@zcluster.service
class Orders:
    def count(self):
        return Order.objects.count()
